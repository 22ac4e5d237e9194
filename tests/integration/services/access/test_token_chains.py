"""Issue, rotate, expire and revoke tokens at random, and compare their validity with a model."""

from dataclasses import dataclass

import hypothesis
import pytest
from django.db import transaction
from hypothesis import strategies as st
from hypothesis.stateful import (
    RuleBasedStateMachine,
    initialize,
    invariant,
    precondition,
    rule,
    run_state_machine_as_test,
)

from scalable.domain.access import Subject, user_role
from scalable.domain.identity import MappingKind
from scalable.metadata import access
from scalable.metadata.clock import database_now, to_datetime
from scalable.models.access import ServiceToken
from scalable.services.access import authorization, external_users, mappings, tokens, users
from scalable.services.access.identity import Claims, group_names
from tests.support.topology import ACTOR

USERS, GROUPS = ["oidc:vera", "oidc:omar"], ["operators", "owners"]
any_user, any_group = st.sampled_from(USERS), st.sampled_from(GROUPS)
any_role = st.sampled_from(["admin", user_role(USERS[0])])


@dataclass
class Token:
    """The model has no chain. A token ends with any of its `sources`: tokens, users and groups."""

    value: str
    subject: Subject
    sources: set[str]
    is_revoked: bool = False
    is_expired: bool = False


class TokenChains(RuleBasedStateMachine):
    def __init__(self) -> None:
        super().__init__()
        self.savepoint = transaction.savepoint_create()
        self.tokens: list[Token] = []
        authorization.rules.clear()

    def teardown(self) -> None:
        """A broken link shows only when a source ends, so finally end those from which all tokens came."""
        try:
            for group in GROUPS:
                self.remove_and_restore_mapping(group)
                self.only_valid_tokens_are_accepted()
        finally:
            transaction.savepoint_rollback(self.savepoint)

    def valid(self) -> list[Token]:
        return [each for each in self.tokens if not each.is_revoked and not each.is_expired]

    def issue(self, role: str, issuer: Subject, sources: set[str]) -> Token:
        value = tokens.issue_token(role=role, actor=issuer.role, issuer=issuer).token
        subject = authorization.authenticate(token=value)
        self.tokens.append(Token(value, subject, {*sources, subject.token_id, role}))
        return self.tokens[-1]

    def end(self, source: str, *, keep_issued: bool = False) -> None:
        for token in self.tokens:
            is_own = source in {token.subject.token_id, token.subject.role}
            token.is_revoked |= is_own or (source in token.sources and not keep_issued)
            token.sources.discard(source)

    @initialize(roles=st.lists(any_role, min_size=3, max_size=3))
    def start_with_a_chain(self, roles: list[str]) -> None:
        self.issue_as_user(USERS[1], GROUPS[0], "admin")
        for role in roles:
            self.issue(role, self.tokens[-1].subject, self.tokens[-1].sources)

    @rule(user=any_user, group=any_group, role=any_role)
    def issue_as_user(self, user: str, group: str, role: str) -> None:
        subject = authorization.accept(Claims(user_role(user), group_names([group])))
        self.issue(role, subject, {subject.role, group})

    @precondition(lambda self: bool(self.valid()))
    @rule(data=st.data(), role=any_role)
    def issue_with_token(self, data: st.DataObject, role: str) -> None:
        issuer = data.draw(st.sampled_from(self.valid()))
        self.issue(role, issuer.subject, issuer.sources)

    @precondition(lambda self: bool(self.valid()))
    @rule(data=st.data())
    def rotate(self, data: st.DataObject) -> None:
        old = data.draw(st.sampled_from(self.valid()))
        new = self.issue(old.subject.role, old.subject, old.sources)
        tokens.revoke_token(
            token_id=old.subject.token_id, keep_issued=True, caller_token_id=new.subject.token_id, actor=ACTOR
        )
        self.end(old.subject.token_id, keep_issued=True)

    @precondition(lambda self: bool(self.valid()))
    @rule(data=st.data(), then_delete=st.booleans())
    def expire(self, data: st.DataObject, then_delete: bool) -> None:
        """The database's clock cannot be set and an expiry is immutable, so replace the row and the token."""
        token = data.draw(st.sampled_from(self.valid()))
        row = ServiceToken.objects.get(token_id=token.subject.token_id)
        ServiceToken.objects.filter(pk=row.pk).delete()
        row.expires_at = to_datetime(1_000)
        row.save(force_insert=True)
        token.value = authorization.sign({"sub": row.role, "jti": row.token_id, "exp": 1})
        token.is_expired = True
        if then_delete:
            access.delete_expired_tokens(before=database_now())

    @precondition(lambda self: bool(self.valid()))
    @rule(data=st.data(), keep_issued=st.booleans())
    def revoke(self, data: st.DataObject, keep_issued: bool) -> None:
        listed, _ = tokens.list_tokens(limit=len(self.tokens))
        token_id = data.draw(st.sampled_from([each for each in listed if not each.revoked_at_ms])).token_id
        tokens.revoke_token(token_id=token_id, keep_issued=keep_issued, actor=ACTOR)
        self.end(token_id, keep_issued=keep_issued)

    @rule(user=any_user, keep_issued=st.booleans())
    def deactivate_and_reactivate(self, user: str, keep_issued: bool) -> None:
        users.update_user(username=user, active=False, keep_issued=keep_issued, actor=ACTOR)
        users.update_user(username=user, active=True, actor=ACTOR)
        self.end(user_role(user), keep_issued=keep_issued)

    @rule(group=any_group)
    def remove_and_restore_mapping(self, group: str) -> None:
        mappings.remove_mapping(kind=MappingKind.GROUP, name=group, actor=ACTOR)
        mappings.set_mapping(kind=MappingKind.GROUP, name=group, role="admin", actor=ACTOR)
        self.end(group)

    @invariant()
    def only_valid_tokens_are_accepted(self) -> None:
        assert [each for each in self.tokens if tokens.find_issued(token=each.value)] == self.valid()


@pytest.mark.nightly
@pytest.mark.django_db
def test_tokens_end_with_their_sources_and_with_nothing_else() -> None:
    for group in GROUPS:
        mappings.set_mapping(kind=MappingKind.GROUP, name=group, role="admin", actor=ACTOR)
    for user in USERS:
        external_users.log_in(username=user, display_name=user, groups=GROUPS)
    run_state_machine_as_test(
        TokenChains, settings=hypothesis.settings(max_examples=40, stateful_step_count=8)
    )
