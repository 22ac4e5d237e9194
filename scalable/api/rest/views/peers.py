"""This installation and its peers."""

from rest_framework.request import Request
from rest_framework.response import Response

from scalable.api.core.authentication import get_subject
from scalable.api.core.endpoint import Endpoint
from scalable.api.rest.schemas.peers import (
    DeletePeerQuery,
    InstallationBody,
    PeerBody,
    PeerList,
    SetPeerBody,
    serialize_peer,
)
from scalable.api.rest.views.base import EndpointView, parse_body
from scalable.domain.access import Permission
from scalable.domain.errors import PeerInUse, PeerInvalid, PeerNotFound, SecretKeyRequired
from scalable.domain.replication import validate_peer_name
from scalable.metadata.replication.peers import get_installation
from scalable.services.replication import peers as replication_peers


class InstallationView(EndpointView):
    tag = "Replication"
    endpoints = {
        "GET": Endpoint(
            operation_id="getInstallation",
            summary="Get the identity of this installation",
            permission=Permission.AUTHENTICATED,
            responses={200: InstallationBody},
        ),
    }

    def get(self, request: Request) -> Response:
        found = get_installation()
        return Response({"installationId": found.installation_id, "lineageId": found.lineage_id})


class PeersView(EndpointView):
    tag = "Replication"
    endpoints = {
        "GET": Endpoint(
            operation_id="listPeers",
            summary="List the peers with their state, rate and lag",
            permission=Permission.AUTHENTICATED,
            responses={200: PeerList},
        ),
    }

    def get(self, request: Request) -> Response:
        found = replication_peers.list_peers(subject=get_subject(request))
        return Response({"peers": [serialize_peer(*each) for each in found]})


class PeerView(EndpointView):
    tag = "Replication"
    endpoints = {
        "GET": Endpoint(
            operation_id="getPeer",
            summary="Get a peer, without its credentials",
            permission=Permission.SUPERUSER,
            responses={200: PeerBody},
            errors=(PeerNotFound,),
        ),
        "PUT": Endpoint(
            operation_id="setPeer",
            summary="Verify and register a peer, or replace its address and credentials",
            permission=Permission.SUPERUSER,
            body=SetPeerBody,
            responses={204: None},
            errors=(PeerInvalid, SecretKeyRequired),
        ),
        "DELETE": Endpoint(
            operation_id="deletePeer",
            summary="Delete a peer",
            permission=Permission.SUPERUSER,
            query=DeletePeerQuery,
            responses={204: None},
            errors=(PeerNotFound, PeerInUse),
        ),
    }

    def get(self, request: Request, peer: str) -> Response:
        return Response(serialize_peer(*replication_peers.get_peer(name=validate_peer_name(peer))))

    def put(self, request: Request, peer: str) -> Response:
        replication_peers.set_peer(name=peer, connection=parse_body(request, SetPeerBody).to_connection())
        return Response(status=204)

    def delete(self, request: Request, peer: str) -> Response:
        replication_peers.delete_peer(name=validate_peer_name(peer), force=self.query(DeletePeerQuery).force)
        return Response(status=204)
