"""JSON objects that are plain dictionaries in Python, but have named fields in the OpenAPI schema.

A client can thus still decode what an older or a newer server sends, and the domain checks a policy with its
own messages. `scalable/api/rest/openapi_types.py` declares the types that these names refer to.
"""

from typing import Annotated, Any

from msgspec import Meta


def _describe_as(name: str) -> Meta:
    return Meta(extra_json_schema={"$ref": f"#/components/schemas/{name}"})


PolicyJson = Annotated[dict[str, Any], _describe_as("AutoScalePolicy")]
PolicyOverrideJson = Annotated[dict[str, Any], _describe_as("AutoScalePolicyOverride")]
EffectivePolicyJson = Annotated[dict[str, Any], _describe_as("EffectivePolicy")]
OperationJson = Annotated[dict[str, Any], _describe_as("Operation")]
DecisionJson = Annotated[dict[str, Any], _describe_as("Decision")]
SegmentLoadJson = Annotated[dict[str, Any], _describe_as("WatchedLoad")]
AttachmentJson = Annotated[dict[str, Any], _describe_as("WatchedAttachment")]
