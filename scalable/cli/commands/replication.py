"""The `replication` commands."""

from __future__ import annotations

import click

from scalable.cli.commands.quotas import SIZE
from scalable.cli.pagination import fetch_all
from scalable.cli.params import TARGET, Target, limit_option, target_argument, target_field, yes_option
from scalable.cli.session import Session, with_admin
from scalable.client import Admin
from scalable.domain.topics.quotas import UNLIMITED

LINK_COLUMNS = ("topic", "peer", "state", "msgRate", "backlogMessages", "lagSeconds", "reason")

peer_argument = click.argument("peer")
filter_argument = click.argument("target", type=TARGET, metavar="[TOPIC|NAMESPACE]", required=False)
both_ways_option = click.option("--both-ways", is_flag=True, help="Do the same on the peer.")


@click.group()
def replication() -> None:
    """Replicate topics and namespaces to peers."""


@replication.command()
@filter_argument
@limit_option
@with_admin
def status(session: Session, admin: Admin, target: Target | None, limit: int | None) -> None:
    """Show the state, rate, lag and gaps of replicated topics."""
    links = fetch_all(
        lambda size, offset: admin.get_replication(target, limit=size, offset=offset)["links"], limit
    )
    session.output.rows(links, LINK_COLUMNS, empty="No replicated topics.")
    for link in links:
        for gap in link["gaps"]:
            extent = f" of up to {gap['messages']:,} messages" if gap["messages"] else ""
            session.output.warn(f"{link['topic']} has a gap{extent} on {link['peer']}. {gap['detail']}")


@replication.command()
@filter_argument
@limit_option
@with_admin
def rules(session: Session, admin: Admin, target: Target | None, limit: int | None) -> None:
    """List replication rules."""
    found = fetch_all(
        lambda size, offset: admin.get_replication(target, limit=size, offset=offset)["rules"], limit
    )
    session.output.rows(found, ("scope", "peer", "paused", "backlogQuotaBytes"), empty="No rules.")


@replication.command()
@target_argument
@peer_argument
@both_ways_option
@click.option("--backlog-quota", type=SIZE, help="The maximum backlog of each topic. A new rule gets 10G.")
@with_admin
def enable(
    session: Session, admin: Admin, target: Target, peer: str, both_ways: bool, backlog_quota: int | None
) -> None:
    """Replicate to a peer, or change the backlog quota."""
    if backlog_quota == UNLIMITED:
        raise click.UsageError("A replication backlog needs a limit. Pass a size such as 500G.")
    admin.enable_replication(target, peer, both_ways=both_ways, backlog_quota_bytes=backlog_quota)
    session.output.done(f"Enabled replication of {target} to {peer}", peer=peer, **target_field(target))


@replication.command()
@target_argument
@peer_argument
@with_admin
def pause(session: Session, admin: Admin, target: Target, peer: str) -> None:
    """Stop sending and keep the backlog."""
    admin.pause_replication(target, peer)
    session.output.done(f"Paused replication of {target} to {peer}", peer=peer, **target_field(target))


@replication.command()
@target_argument
@peer_argument
@click.option("--skip-rejected", is_flag=True, help="Skip the data that the peer rejects, and record a gap.")
@with_admin
def resume(session: Session, admin: Admin, target: Target, peer: str, skip_rejected: bool) -> None:
    """Restart paused or stopped replication."""
    admin.resume_replication(target, peer, skip_rejected=skip_rejected)
    session.output.done(f"Resumed replication of {target} to {peer}", peer=peer, **target_field(target))


@replication.command()
@target_argument
@peer_argument
@both_ways_option
@yes_option
@with_admin
def remove(session: Session, admin: Admin, target: Target, peer: str, both_ways: bool, yes: bool) -> None:
    """Remove a rule and release its backlog."""
    if not yes:
        click.confirm(f"Stop replicating {target} to {peer}, including its backlog?", abort=True, err=True)
    admin.remove_replication(target, peer, both_ways=both_ways)
    session.output.done(f"Removed replication of {target} to {peer}", peer=peer, **target_field(target))


@replication.command("acknowledge-gaps")
@target_argument
@peer_argument
@with_admin
def acknowledge_gaps(session: Session, admin: Admin, target: Target, peer: str) -> None:
    """Clear reported gaps. The audit log keeps their counts."""
    admin.acknowledge_replication_gaps(target, peer)
    session.output.done(f"Acknowledged the gaps of {target} on {peer}", peer=peer, **target_field(target))


@replication.command()
@target_argument
@click.argument("lineage_id")
@click.argument("role")
@with_admin
def rebind(session: Session, admin: Admin, target: Target, lineage_id: str, role: str) -> None:
    """Accept another installation's messages from a new role."""
    admin.rebind_replication_source(target, lineage_id, role)
    session.output.done(f"Bound source {lineage_id} of {target} to {role}", role=role, **target_field(target))
