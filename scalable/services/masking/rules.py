"""Decide which fields and which schema apply to a message.

A dead letter shows no more than its source. Its properties state that source, but any producer can write
them. They therefore only narrow what the settings and the subscriptions allow.
"""

from contextlib import suppress
from functools import cached_property, reduce
from operator import and_

from scalable.domain.access import Permission
from scalable.domain.errors import TopicNotFound
from scalable.domain.names import TopicName
from scalable.domain.schemas import Schema
from scalable.domain.subscriptions import dead_letters
from scalable.domain.visible_fields import NOTHING, VisibleFields
from scalable.metadata import visible_fields
from scalable.services.masking.matcher import OriginRule
from scalable.services.messages.decoder import TEXT_SCHEMAS, DecodedValue, SchemaKey
from scalable.services.messages.values import WriterSchemas

UNKNOWN_SCHEMA = DecodedValue(problem="The writer's schema is unknown.")


class TopicRule:
    """The visible fields of a topic's messages, at the time of one request.

    Attributes:
        limit: No message shows more.
        usual: What a message shows that does not claim to be a dead letter.
        by_origin: The results of `for_origin` so far.
    """

    def __init__(
        self,
        name: TopicName,
        *,
        proposed: list[str] | None = None,
        known: dict[TopicName, OriginRule] | None = None,
    ) -> None:
        """`proposed` replaces the topic's own entries, and inherits if it is empty. Raises TopicNotFound.

        `known` has the rules of the other topics that this request has needed.
        """
        stored = visible_fields.find(name)
        if stored is None:
            raise TopicNotFound(topic=str(name))

        self._name = name
        self._stored = stored
        self._known = {} if known is None else known
        self.by_origin: dict[TopicName | None, OriginRule] = {}
        self._sources = visible_fields.list_sources(name)

        self.limit = self._resolve(stored.own if proposed is None else proposed)
        for source, _ in self._sources:
            self.limit &= self._find_rule(source).fields
        self.usual = self.limit

        if stored.is_dead_letter_topic and not self._sources:
            self.limit = self._common_fields
            self.usual = NOTHING  # Its source may have been deleted, together with the setting.

    def for_origin(self, origin: TopicName | None) -> OriginRule:
        """Return the rule for the dead letters that state this origin, or none that is readable."""
        if origin not in self.by_origin:
            self.by_origin[origin] = self._decide(origin)
        return self.by_origin[origin]

    def _decide(self, origin: TopicName | None) -> OriginRule:
        if origin is None:
            return OriginRule(self.limit if self._sources else NOTHING)
        if not dead_letters.may_follow(self._name, origin):
            return OriginRule(NOTHING)

        # A Pulsar client may name its retry topic.
        is_expected = any(
            origin == source or origin.name in dead_letters.list_default_names(source, subscription)
            for source, subscription in self._sources
        )
        fields, since_ms = self._find_rule(origin)
        return OriginRule(fields & (self.limit if is_expected else self._common_fields), since_ms)

    @cached_property
    def _common_fields(self) -> VisibleFields:
        """What every topic of the namespace shows, because a dead letter could come from any of them."""
        overrides = visible_fields.list_other_overrides(self._name)
        return reduce(and_, map(self._resolve, overrides), self.limit)

    def _resolve(self, own: list[str] | None) -> VisibleFields:
        return VisibleFields.parse(own or self._stored.inherited or ())

    def _find_rule(self, origin: TopicName) -> OriginRule:
        if origin not in self._known:
            self._known[origin] = OriginRule(NOTHING)
            with suppress(TopicNotFound):
                rule = TopicRule(origin, known=self._known)
                # The setting of a topic that was created again says nothing about the old one's dead letters.
                self._known[origin] = OriginRule(rule.usual, rule._stored.created_at_ms)
        return self._known[origin]


class CertainSchemas(WriterSchemas):
    """Never guesses a dead letter's schema. Another version could give a hidden field a visible name."""

    def _read(self, key: SchemaKey) -> Schema | DecodedValue:
        schema = super()._read(key)
        _, original = key
        if original is None or original.version is not None or not isinstance(schema, Schema):
            return schema

        is_certain = schema.type in TEXT_SCHEMAS or self._find_stored_version(original) is not None
        return schema if is_certain else UNKNOWN_SCHEMA

    def _may_follow(self, topic: TopicName, permission: Permission) -> bool:
        """The result is masked, so following an origin usually needs no permission there."""
        # A forged dead letter could hold a guess of the original, and would be decoded only if that is right.
        if permission is Permission.READ:
            return super()._may_follow(topic, permission)
        return dead_letters.may_follow(self._name, topic)
