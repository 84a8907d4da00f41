"""Checks that a compatible JSON schema accepts the values of its predecessor.

The schemas have no `oneOf` and no `default`, for which docs/schema-compatibility.md states
exceptions."""

import collections
import itertools
import json

from jsonschema import Draft202012Validator
from pairs import SEEDS, pair

SCALARS = [None, True, False, -1, 0, 1, 1.5, 2, 3, 4, "", "a", "b", "ab", "bab"]
PARTS = [None, 1, 2.5, "a", "bb", [], {"a": 1}]
VALUES = [
    *SCALARS,
    [],
    {},
    [1, 2, 3],
    *([value] for value in SCALARS + PARTS),
    *(list(values) for values in itertools.product(PARTS[:4], repeat=2)),
    *({name: value} for name in ("a", "b", "ab", "c") for value in PARTS),
    *({"a": a, "b": b} for a, b in itertools.product(PARTS[:4], repeat=2)),
]
LITERALS = {
    "type": ["integer", "number", "string", "object", "array", ["string", "null"], ["object", "integer"], "boolean"],
    "enum": [[1], [1, 2], ["a", "ab", 1.5], [None, True, False], [[], {"a": 1}]],
    "multipleOf": [0.5, 1, 2, 4],
    "pattern": ["^a", "b$", "(?=a)"],
    "uniqueItems": [True, False],
    "required": [[], ["a"], ["a", "b"]],
    "dependentRequired": [{"a": ["b"]}, {"b": ["a"]}, {"a": []}],
    **dict.fromkeys(["minimum", "maximum", "exclusiveMinimum", "exclusiveMaximum"], [0, 1, 1.5, 2]),
    **dict.fromkeys(["minLength", "maxLength", "minItems", "maxItems", "minProperties", "maxProperties"], [0, 1, 2]),
}
NAMED = {"properties": ["a", "b"], "patternProperties": ["^a", "(?=b)"], "dependentSchemas": ["a"]}
# Keywords of one family affect each other.
FAMILIES = [
    "type enum multipleOf minimum maximum exclusiveMinimum exclusiveMaximum",
    "type enum pattern minLength maxLength",
    "items prefixItems uniqueItems minItems maxItems contains",
    "properties patternProperties additionalProperties required",
    "properties additionalProperties propertyNames minProperties maxProperties dependentRequired dependentSchemas",
    "properties allOf additionalProperties unevaluatedProperties",
    "prefixItems anyOf items unevaluatedItems",
    "type allOf anyOf not",
    "if then else",
]


def schema(choices, depth=2):
    if choices.one_in(5, "boolean"):
        return choices.one_in(2, "true")
    keywords = [keyword for keyword in choices.pick("family", FAMILIES).split() if depth > 0 or keyword in LITERALS]
    return {keyword: value(keyword, choices.at(keyword), depth - 1) for keyword in keywords if choices.one_in(2, keyword)}


def value(keyword, choices, depth):
    if keyword in LITERALS:
        return choices.pick("literal", LITERALS[keyword])
    if keyword in NAMED:
        return {name: schema(choices.at(name), depth) for name in NAMED[keyword] if not choices.one_in(3, name)}
    if keyword in ("allOf", "anyOf", "prefixItems"):
        return [schema(choices.at(at), depth) for at in choices.pick("list", ["1", "12", "21"])]
    if keyword in ("items", "additionalProperties") and choices.one_in(8, "recursive"):
        return {"$ref": "#"}
    return schema(choices, depth)


def test_no_value_refutes_a_compatible_change(registry):
    counts = collections.Counter()
    for seed in SEEDS:
        old, new = pair(seed, schema)
        verdict = registry.verdict(f"json-{seed}", "JSON", old, new)
        counts[verdict] += 1
        if verdict == "compatible":
            writer, reader = Draft202012Validator(old), Draft202012Validator(new)
            lost = [value for value in VALUES if not reader.is_valid(value) and writer.is_valid(value)]
            assert not lost, f"SEED={seed}\n{json.dumps(old)}\n{json.dumps(new)}"
    print(f"{SEEDS}: {dict(counts)}")
    assert counts["invalid"] == 0 and counts["compatible"] >= len(SEEDS) // 5
