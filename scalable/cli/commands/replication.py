"""Commands for peers and replication."""

import math
import time
from collections.abc import Mapping, Sequence
from functools import partial
from typing import TextIO

import click

from scalable.cli.exit_codes import FAILED
from scalable.cli.invocation import Invocation, fetch_all, with_admin
from scalable.cli.output import format_timestamp
from scalable.cli.params import (
    DURATION,
    SIZE_LIMIT,
    TARGET,
    TEXT_FILE,
    Target,
    limit_option,
    preview_option,
    read_text,
    target_argument,
    target_field,
    yes_option,
)
from scalable.client import Admin
from scalable.domain.failover import MAX_BEHIND_MS
from scalable.domain.quotas import UNLIMITED
from scalable.domain.replication import NO_BACKLOG_QUOTA
from scalable.wire import rest

# The `peers` commands

COLUMNS = ("name", "url", "state", "msgRate", "backlogMessages", "lagSeconds", "linksWithGaps")
MAX_FILE_CHARACTERS = 65_536


@click.group()
def peers() -> None:
    """Manage the installations that topics are replicated to."""


@peers.command("list")
@with_admin
def list_peers(invocation: Invocation, admin: Admin) -> None:
    """List peers with their state, rate and lag."""
    invocation.output.rows(admin.list_peers(), COLUMNS, empty="No peers.")


@peers.command("get")
@click.argument("name")
@with_admin
def get_peer(invocation: Invocation, admin: Admin, name: str) -> None:
    """Show a peer, without its credentials."""
    invocation.output.document(admin.get_peer(name))


@peers.command("set")
@click.argument("name")
@click.argument("peer_url", metavar="URL")
@click.option(
    "--peer-token-file",
    type=TEXT_FILE,
    help="Read the peer's token from this file (- for stdin) instead of prompting.",
)
@click.option("--ca-certificate", type=TEXT_FILE, help="Trust the certificates in this PEM file.")
@click.option("--client-certificate", type=TEXT_FILE, help="A PEM certificate for mutual TLS.")
@click.option("--client-key", type=TEXT_FILE, help="The PEM key of the client certificate.")
@with_admin
def set_peer(
    invocation: Invocation,
    admin: Admin,
    /,
    name: str,
    peer_url: str,
    peer_token_file: TextIO | None,
    **files: TextIO | None,
) -> None:
    """Verify and register a peer, or replace all its settings."""
    if peer_token_file is None:
        token = str(click.prompt("Token of the peer", hide_input=True, err=True))
    else:
        token = read_text(peer_token_file, MAX_FILE_CHARACTERS)
    tls_options = {option: read_text(file, MAX_FILE_CHARACTERS) for option, file in files.items() if file}

    admin.set_peer(name, url=peer_url, token=token.strip(), **tls_options)
    invocation.output.done(f"Saved peer {name}", peer=name)


@peers.command("delete")
@click.argument("name")
@click.option("--force", is_flag=True, help="Also remove its replication rules and release their backlogs.")
@yes_option
@with_admin
def delete_peer(invocation: Invocation, admin: Admin, name: str, force: bool, yes: bool) -> None:
    """Delete a peer."""
    if not yes:
        click.confirm(f"Delete peer {name}?", abort=True, err=True)
    admin.delete_peer(name, force=force)
    invocation.output.done(f"Deleted peer {name}", peer=name)


@peers.command()
@with_admin
def installation(invocation: Invocation, admin: Admin) -> None:
    """Show the identity of this installation."""
    invocation.output.document(admin.get_installation())


# The `replication` commands

LINK_COLUMNS = ("topic", "peer", "state", "msgRate", "backlogMessages", "lagSeconds", "reason")

peer_argument = click.argument("peer")
filter_argument = click.argument("target", type=TARGET, metavar="[TOPIC|NAMESPACE]", required=False)


@click.group()
def replication() -> None:
    """Replicate topics and namespaces to peers."""


@replication.command()
@filter_argument
@limit_option
@with_admin
def status(invocation: Invocation, admin: Admin, target: Target | None, limit: int | None) -> None:
    """Show the state, rate, lag and gaps of replicated topics."""
    links = fetch_all(
        lambda size, offset: admin.get_replication(target, limit=size, offset=offset)["links"], limit
    )
    invocation.output.rows(links, LINK_COLUMNS, empty="No replicated topics.")

    for link in links:
        for gap in link["gaps"]:
            extent = f" of up to {gap['messages']:,} messages" if gap["messages"] else ""
            invocation.output.warn(f"{link['topic']} has a gap{extent} on {link['peer']}. {gap['detail']}")


@replication.command()
@filter_argument
@limit_option
@with_admin
def rules(invocation: Invocation, admin: Admin, target: Target | None, limit: int | None) -> None:
    """List replication rules."""
    all_rules = fetch_all(
        lambda size, offset: admin.get_replication(target, limit=size, offset=offset)["rules"], limit
    )

    rows: list[Mapping[str, object]] = []
    for rule in all_rules:
        is_unlimited = rule["backlogQuotaBytes"] == NO_BACKLOG_QUOTA and not invocation.output.as_json
        rows.append({**rule, "backlogQuotaBytes": "unlimited"} if is_unlimited else rule)
    invocation.output.rows(rows, ("scope", "peer", "paused", "backlogQuotaBytes"), empty="No rules.")


@replication.command()
@target_argument
@peer_argument
@click.option("--both-ways", is_flag=True, help="Also add the opposite rule, unless the peer has its own.")
@click.option(
    "--backlog-quota",
    type=SIZE_LIMIT,
    help="Skip the oldest messages of a topic whose backlog is larger. A new rule is unlimited.",
)
@preview_option
@yes_option
@with_admin
def enable(
    invocation: Invocation,
    admin: Admin,
    target: Target,
    peer: str,
    both_ways: bool,
    backlog_quota: int | None,
    preview: bool,
    yes: bool,
) -> None:
    """Replicate to a peer, or change the backlog quota."""
    if backlog_quota == UNLIMITED:
        backlog_quota = NO_BACKLOG_QUOTA

    send = partial(
        admin.enable_replication, target, peer, both_ways=both_ways, backlog_quota_bytes=backlog_quota
    )
    if preview or both_ways:
        _review_rules(invocation, send(preview=True), preview=preview)
    if backlog_quota is not None and backlog_quota != NO_BACKLOG_QUOTA and not yes:
        _confirm_backlog_quota(invocation, admin, target, peer, backlog_quota)

    send()
    invocation.output.done(f"Enabled replication of {target} to {peer}", peer=peer, **target_field(target))


def _review_rules(
    invocation: Invocation, predicted: rest.ReplicationPreview | None, *, preview: bool
) -> None:
    """End the command with a preview, or else say what is about to happen on the peer."""
    assert predicted is not None
    if not preview:
        for change in predicted["changes"]:
            if change["onPeer"]:
                invocation.output.warn(f"This {change['description']}.")
        return

    if invocation.output.as_json:
        invocation.output.document(predicted)
    else:
        invocation.output.names(f"This {change['description']}." for change in predicted["changes"])
    click.get_current_context().exit()


def _confirm_backlog_quota(
    invocation: Invocation, admin: Admin, target: Target, peer: str, quota_bytes: int
) -> None:
    links = fetch_all(
        lambda size, offset: admin.get_replication(target, limit=size, offset=offset)["links"], None
    )
    exceeding = [
        link["topic"] for link in links if link["peer"] == peer and link["backlogBytes"] > quota_bytes
    ]
    if exceeding:
        others = f" and {len(exceeding) - 1:,} more" if len(exceeding) > 1 else ""
        invocation.output.warn(
            f"The backlog of {exceeding[0]}{others} exceeds this quota."
            f" {peer} will never get its oldest messages."
        )
        click.confirm("Set this quota?", abort=True, err=True)


@replication.command()
@target_argument
@peer_argument
@with_admin
def pause(invocation: Invocation, admin: Admin, target: Target, peer: str) -> None:
    """Stop sending and keep the backlog."""
    admin.pause_replication(target, peer)
    invocation.output.done(f"Paused replication of {target} to {peer}", peer=peer, **target_field(target))


@replication.command()
@target_argument
@peer_argument
@click.option("--skip-rejected", is_flag=True, help="Skip the data that the peer rejects, and record a gap.")
@with_admin
def resume(invocation: Invocation, admin: Admin, target: Target, peer: str, skip_rejected: bool) -> None:
    """Restart paused or stopped replication."""
    admin.resume_replication(target, peer, skip_rejected=skip_rejected)
    invocation.output.done(f"Resumed replication of {target} to {peer}", peer=peer, **target_field(target))


@replication.command()
@target_argument
@peer_argument
@click.option("--both-ways", is_flag=True, help="Also remove the opposite rule on the peer.")
@click.option("--force", is_flag=True, help="Remove it although the peer still lacks messages.")
@preview_option
@yes_option
@with_admin
def remove(
    invocation: Invocation,
    admin: Admin,
    target: Target,
    peer: str,
    both_ways: bool,
    force: bool,
    preview: bool,
    yes: bool,
) -> None:
    """Remove a rule."""
    send = partial(admin.remove_replication, target, peer, both_ways=both_ways, force=force)
    if preview or (both_ways and not yes):
        previewed = send(preview=True)
        assert previewed is not None
        _review_rules(invocation, previewed, preview=preview)
        send = partial(send, peer_snapshot=previewed.get("peerSnapshot"))
    if not yes:
        backlog = ", including its backlog" if force else ""
        click.confirm(f"Stop replicating {target} to {peer}{backlog}?", abort=True, err=True)

    send()
    invocation.output.done(f"Removed replication of {target} to {peer}", peer=peer, **target_field(target))


@replication.command("acknowledge-gaps")
@target_argument
@peer_argument
@with_admin
def acknowledge_gaps(invocation: Invocation, admin: Admin, target: Target, peer: str) -> None:
    """Clear reported gaps. The audit log keeps their counts."""
    admin.acknowledge_replication_gaps(target, peer)
    invocation.output.done(f"Acknowledged the gaps of {target} on {peer}", peer=peer, **target_field(target))


@replication.command()
@target_argument
@click.argument("lineage_id")
@click.argument("role")
@with_admin
def rebind(invocation: Invocation, admin: Admin, target: Target, lineage_id: str, role: str) -> None:
    """Accept another installation's messages from a new role."""
    admin.rebind_replication_source(target, lineage_id, role)
    invocation.output.done(
        f"Bound source {lineage_id} of {target} to {role}", role=role, **target_field(target)
    )


@replication.command()
@target_argument
@click.argument("lineage_id")
@with_admin
def forget(invocation: Invocation, admin: Admin, target: Target, lineage_id: str) -> None:
    """Leave a lost or retired installation out of the failover check."""
    admin.forget_replication_source(target, lineage_id)
    invocation.output.done(f"Forgot source {lineage_id} of {target}", **target_field(target))


# The failover check

SOURCE_COLUMNS = ("source", "lineageId", "status", "topics", "complete up to")
RISK_COLUMNS = ("topic", "source", "complete up to", "risk", "fix")
REPLAY_COLUMNS = ("topic", "subscription", "replay from")
VERDICTS: Mapping[rest.Readiness, str] = {
    "ready": "Ready to take over. Messages after the time up to which a source is complete may be missing.",
    "not_ready": "Not ready to take over.",
    "unknown": "It is not known whether this installation can take over.",
}
WAIT_POLL_SECONDS = 1


@replication.command("check-failover")
@filter_argument
@click.option(
    "--wait",
    "wait_seconds",
    type=DURATION,
    help="Wait this long for all messages that the sources have confirmed so far, and fail without them.",
)
@limit_option
@with_admin
def check_failover(
    invocation: Invocation, admin: Admin, target: Target | None, wait_seconds: float | None, limit: int | None
) -> int:
    """Show whether applications can move to this installation. Run it on the receiving side.

    Exits with 0 only if every topic is ready. If the results of recently acknowledged messages may be
    missing, it waits up to 30 seconds for them.
    """
    has_all_messages = wait_seconds is None or _wait_for_messages(invocation, admin, target, wait_seconds)

    started_at = time.monotonic()
    has_results = _wait_for_results(invocation, admin, target, started_at)

    pages: list[rest.Failover] = []

    def fetch_page(size: int, offset: int) -> list[rest.FailoverTopic]:
        settle_seconds = math.ceil(time.monotonic() - started_at) if has_results else 0
        pages.append(admin.check_failover(target, settle_seconds=settle_seconds, limit=size, offset=offset))
        return pages[-1]["topics"]

    topics = fetch_all(fetch_page, limit)
    status = pages[0]["status"] if has_all_messages else "not_ready"
    sources = pages[0]["sources"]
    not_checked = pages[0]["notChecked"]

    if invocation.output.as_json:
        invocation.output.document(
            {"status": status, "sources": sources, "topics": topics, "notChecked": not_checked}
        )
    else:
        _show_failover(invocation, sources, topics)
        invocation.output.note("\nThis check cannot see:")
        for omission in not_checked:
            invocation.output.note(f"* {omission}")
        invocation.output.note(f"\n{VERDICTS[status]}")
    return 0 if status == "ready" else FAILED


def _wait_for_messages(invocation: Invocation, admin: Admin, target: Target | None, seconds: float) -> bool:
    """Return whether all topics have become complete up to the time of this call."""
    deadline = time.monotonic() + seconds
    check = admin.check_failover(target, limit=1)
    started_at_ms = check["checkedAtMs"]
    invocation.output.note(f"Waiting for the messages up to {format_timestamp(started_at_ms)}...")

    while any((source["completeUpToMs"] or 0) < started_at_ms for source in check["sources"]):
        if time.monotonic() >= deadline:
            invocation.output.warn("Some of those messages may still be missing.")
            return False
        time.sleep(WAIT_POLL_SECONDS)
        check = admin.check_failover(target, limit=1)
    return True


def _wait_for_results(invocation: Invocation, admin: Admin, target: Target | None, started_at: float) -> bool:
    """Return whether the results of all that was acknowledged before `started_at` have arrived.

    A running source sends them within `MAX_BEHIND_MS`. There is no wait if the check fails anyway.
    """
    for attempt in range(MAX_BEHIND_MS // 1000 // WAIT_POLL_SECONDS):
        # Round down, so that no acknowledgement from before the start is ignored.
        settle_seconds = math.floor(time.monotonic() - started_at)
        topics = admin.check_failover(target, settle_seconds=settle_seconds)["topics"]
        causes = {risk["cause"] for topic in topics for risk in topic["risks"] if not risk["note"]}
        if causes != {"replay"}:
            return not causes

        if not attempt:
            invocation.output.note("Waiting for the results of the latest acknowledged messages...")
        time.sleep(WAIT_POLL_SECONDS)
    return False


def _show_failover(
    invocation: Invocation, sources: Sequence[rest.FailoverSource], topics: Sequence[rest.FailoverTopic]
) -> None:
    source_rows = [
        {
            **source,
            "source": source["name"],
            "topics": f"{source['readyTopics']} of {source['topics']} ready",
            "complete up to": format_timestamp(source["completeUpToMs"]) or "unknown",
        }
        for source in sources
    ]
    invocation.output.rows(source_rows, SOURCE_COLUMNS, empty="No installation replicates to this one.")

    risk_rows = []
    replay_rows = []
    for topic in topics:
        complete_up_to = format_timestamp(topic["completeUpToMs"]) or "unknown"
        for risk in topic["risks"]:
            summary = f"Note: {risk['summary']}" if risk["note"] else risk["summary"]
            risk_rows.append({**topic, "complete up to": complete_up_to, "risk": summary, "fix": risk["fix"]})
        for replay in topic["replays"]:
            replay_from = format_timestamp(replay["fromMs"])
            replay_rows.append({**topic, **replay, "replay from": replay_from})

    if risk_rows:
        invocation.output.note("")
        invocation.output.rows(risk_rows, RISK_COLUMNS, empty="")
    if replay_rows:
        invocation.output.note(
            "\nIf a source is lost, seek the consumers that publish results to these times:"
        )
        invocation.output.rows(replay_rows, REPLAY_COLUMNS, empty="")
