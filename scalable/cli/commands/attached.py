"""The `pulsar` commands."""

from collections.abc import Callable
from typing import Any, Literal, TextIO, TypeVar, get_args

import click

from scalable.cli.commands.classic_topics import classic
from scalable.cli.invocation import Invocation, with_admin
from scalable.cli.params import TEXT_FILE, topic_argument, yes_option
from scalable.client import Admin, OAuth2Client
from scalable.domain.attached.topics import Allowance, Mode, tenant_prefix
from scalable.domain.names import TopicName
from scalable.wire.rest.pulsar import AttachedCluster

F = TypeVar("F", bound=Callable[..., Any])

COLUMNS = (
    "name",
    "adminUrl",
    "versions",
    "mode",
    "allows",
    "state",
    "topics",
    "topicLimit",
    "managedTopics",
    "error",
)
MODES = get_args(Mode)
MAX_FILE_CHARACTERS = 65_536


def _read_file(context: click.Context, parameter: click.Parameter, file: TextIO | None) -> str | None:
    try:
        return None if file is None else file.read(MAX_FILE_CHARACTERS).strip()
    except UnicodeDecodeError:
        raise click.BadParameter("The file must contain UTF-8 text.") from None


def _warn_of_obstacle(invocation: Invocation, cluster: AttachedCluster) -> None:
    if obstacle := cluster.get("obstacle"):
        refused = "no layout" if obstacle["cause"] == "unconfirmed_upgrade" else "nothing"
        invocation.output.warn(
            f"This server changes {refused} in {cluster['name']}, because {obstacle['reason']}."
            f" {obstacle['remedy']}"
        )


def _describe_versions(cluster: AttachedCluster) -> str:
    versions = {broker["version"] or "unknown" for broker in cluster.get("brokers", [])}
    return ", ".join(sorted(versions)) or "unknown"


def _file_option(flag: str, name: str, help_text: str) -> Callable[[F], F]:
    return click.option(flag, name, type=TEXT_FILE, callback=_read_file, help=help_text)


def credential_options(command: F) -> F:
    """Add the options that `_to_credentials` reads."""
    options: list[Callable[[F], F]] = [
        _file_option(
            "--pulsar-token-file", "pulsar_token", "Read Pulsar's token from this file (- for stdin)."
        ),
        _file_option("--pulsar-ca-file", "pulsar_ca", "Trust the CA certificates in this PEM file."),
        _file_option("--pulsar-cert-file", "pulsar_cert", "Present the client certificate in this PEM file."),
        _file_option("--pulsar-key-file", "pulsar_key", "Read that certificate's key from this PEM file."),
        click.option("--oauth2-issuer", help="Get Pulsar's tokens from the OAuth2 issuer at this URL."),
        click.option("--oauth2-client-id", help="The client's id at the issuer."),
        _file_option("--oauth2-secret-file", "oauth2_secret", "Read the client's secret from this file."),
        click.option("--oauth2-audience", help="The audience to request."),
        click.option("--oauth2-scope", help="The scopes to request, separated by spaces."),
    ]
    for option in reversed(options):
        command = option(command)
    return command


def _to_credentials(options: dict[str, str | None]) -> dict[str, Any]:
    """Return the SDK's arguments for the options that were passed."""
    arguments = {
        "token": options["pulsar_token"],
        "oauth2": _to_oauth2(options),
        "ca_certificate": options["pulsar_ca"],
        "client_certificate": options["pulsar_cert"],
        "client_key": options["pulsar_key"],
    }
    return {name: value for name, value in arguments.items() if value is not None}


def _to_oauth2(options: dict[str, str | None]) -> OAuth2Client | None:
    if all(value is None for name, value in options.items() if name.startswith("oauth2_")):
        return None

    issuer, client_id, secret = (
        options["oauth2_issuer"],
        options["oauth2_client_id"],
        options["oauth2_secret"],
    )
    if not (issuer and client_id and secret):
        raise click.UsageError("OAuth2 needs --oauth2-issuer, --oauth2-client-id and --oauth2-secret-file.")
    return OAuth2Client(
        issuer_url=issuer,
        client_id=client_id,
        client_secret=secret,
        audience=options["oauth2_audience"] or "",
        scope=options["oauth2_scope"] or "",
    )


name_argument = click.argument("name")
service_url_option = click.option("--service-url", help="The brokers' address, such as pulsar://pulsar:6650.")
allow_option = click.option(
    "--allow",
    "allows",
    type=click.Choice(get_args(Allowance)),
    multiple=True,
    help="Allow this to users with the usual permissions. 'messages' needs a service URL.",
)
namespace_option = click.option(
    "--namespace", "namespaces", multiple=True, help="Include only this TENANT/NAMESPACE. Repeatable."
)


@click.group()
def pulsar() -> None:
    """Observe and scale the topics of Pulsar 5 clusters."""


pulsar.add_command(classic)


@pulsar.command()
@name_argument
@click.argument("admin_url")
@click.option("--mode", type=click.Choice(MODES), default="observe", help="The topics' mode.")
@allow_option
@service_url_option
@namespace_option
@credential_options
@with_admin
def attach(
    invocation: Invocation,
    admin: Admin,
    /,
    *,
    name: str,
    admin_url: str,
    mode: Mode,
    allows: tuple[Allowance, ...],
    service_url: str | None,
    namespaces: tuple[str, ...],
    **options: str | None,
) -> None:
    """Attach a cluster by its admin URL."""
    admin.attach_cluster(
        name,
        admin_url,
        service_url=service_url or "",
        namespaces=namespaces,
        mode=mode,
        allows=allows,
        **_to_credentials(options),
    )
    invocation.output.done(
        f"Attached {name}. Its tenants appear as {tenant_prefix(name)}TENANT", cluster=name
    )
    _warn_of_obstacle(invocation, admin.get_attached_cluster(name))


@pulsar.command()
@name_argument
@click.option("--admin-url", help="A new address of the same cluster.")
@click.option("--mode", type=click.Choice(MODES), help="The mode of topics without their own.")
@allow_option
@click.option("--allow-nothing", is_flag=True, help="Remove all allowances.")
@service_url_option
@namespace_option
@click.option("--all-namespaces", is_flag=True, help="Include every namespace.")
@click.option("--force", is_flag=True, help="Remove the namespaces that are left out, with their history.")
@click.option(
    "--brokers-upgraded/--no-brokers-upgraded",
    default=None,
    help="Confirm that the brokers which cannot be asked run Pulsar 5.0.2 or later, or withdraw that.",
)
@credential_options
@with_admin
def update(
    invocation: Invocation,
    admin: Admin,
    /,
    *,
    name: str,
    admin_url: str | None,
    mode: Mode | None,
    allows: tuple[Allowance, ...],
    allow_nothing: bool,
    service_url: str | None,
    namespaces: tuple[str, ...],
    all_namespaces: bool,
    force: bool,
    brokers_upgraded: bool | None,
    **options: str | None,
) -> None:
    """Change a cluster's mode, allowances, namespaces or credentials."""
    if namespaces and all_namespaces:
        raise click.UsageError("Pass either --namespace or --all-namespaces.")
    if allows and allow_nothing:
        raise click.UsageError("Pass either --allow or --allow-nothing.")

    new_allows = allows if allows or allow_nothing else None
    new_namespaces = namespaces if namespaces or all_namespaces else None
    connection = {admin_url, service_url, *options.values()}
    if {*connection, mode, new_allows, new_namespaces, brokers_upgraded} == {None}:
        raise click.UsageError("Pass at least one option to change.")

    admin.update_attached_cluster(
        name,
        admin_url=admin_url,
        service_url=service_url,
        namespaces=new_namespaces,
        mode=mode,
        allows=new_allows,
        brokers_upgraded=brokers_upgraded,
        force=force,
        **_to_credentials(options),
    )
    invocation.output.done(f"Updated {name}", cluster=name)
    _warn_of_obstacle(invocation, admin.get_attached_cluster(name))


@pulsar.command()
@name_argument
@click.option("--force", is_flag=True, help="Finish even if Pulsar's autoscaler cannot be restored.")
@yes_option
@with_admin
def detach(invocation: Invocation, admin: Admin, name: str, force: bool, yes: bool) -> None:
    """Detach a cluster and restore its autoscaler."""
    if not yes:
        click.confirm(f"Detach {name} and delete its history on this server?", abort=True, err=True)
    admin.detach_cluster(name, force=force)
    invocation.output.done(f"Detaching {name}. It stays listed until a worker has finished", cluster=name)


@pulsar.command("list")
@with_admin
def list_clusters(invocation: Invocation, admin: Admin) -> None:
    """List the attached clusters."""
    rows = [
        {**cluster, "versions": _describe_versions(cluster)} for cluster in admin.list_attached_clusters()
    ]
    invocation.output.rows(rows, COLUMNS, empty="No attached clusters.")


@pulsar.command()
@name_argument
@with_admin
def get(invocation: Invocation, admin: Admin, name: str) -> None:
    """Show a cluster's settings and state."""
    invocation.output.document(admin.get_attached_cluster(name))


@pulsar.command("get-mode")
@topic_argument
@with_admin
def get_mode(invocation: Invocation, admin: Admin, topic: TopicName) -> None:
    """Show an attached topic's mode and freshness."""
    invocation.output.document(admin.get_attachment(topic))


@pulsar.command("set-mode")
@topic_argument
@click.argument("mode", type=click.Choice([*MODES, "inherit"]))
@with_admin
def set_mode(invocation: Invocation, admin: Admin, topic: TopicName, mode: Mode | Literal["inherit"]) -> None:
    """Set an attached topic's own mode."""
    admin.set_attachment_mode(topic, None if mode == "inherit" else mode)
    invocation.output.done(f"Set the mode of {topic} to {mode}", topic=str(topic), mode=mode)
    if mode == "manage":
        invocation.output.note(
            "The topic also needs a retention in Pulsar. `pulsar get-mode` shows any obstacle."
        )
