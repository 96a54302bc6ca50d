"""A file that is not a whole export is refused before anything is written, with the line and what is wrong there."""

import gzip
import json
import re
from base64 import b64encode
from io import BytesIO
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

import copycat
from copycat.adapters.json_form import _CLASS_AND_PARSER_BY_TAG, _KEY_ENCODER_BY_TAG, _PACKER_BY_TAG
from copycat.collections import DistributedMap
from copycat.errors import DecodeError
from copycat.io.serializer import Serializer, decode_key
from copycat.portable import export_state, import_state
from copycat.portable.importing import ExportFile

FIRST = '{"copycat":"export","format":1}'
LINES = [
    FIRST,
    '{"resource":"users","type":"copycat.map"}',
    '{"resource":"users","key":"ann","value":41}',
    '{"resource":"users","key":"bob","value":"é","ttl_ms":5}',
    '{"resource":"tags","type":"copycat.set"}',
    '{"resource":"tags","member":"red"}',
    '{"resource":"limit","type":"copycat.value"}',
    '{"resource":"limit","value":10}',
    '{"resource":"bank","type":"acme.bank","version":2}',
    '{"resource":"bank","part":["balance",{"$encoded":7}]}',
    '{"end":"export","resources":4,"entries":5}',
]
WHOLE = ("\n".join(LINES) + "\n").encode()


def read(data: bytes) -> ExportFile:
    return ExportFile(BytesIO(data), "state.jsonl")


@pytest.mark.parametrize(
    "data",
    [
        WHOLE,
        WHOLE.rstrip(),
        b"\xef\xbb\xbf" + WHOLE,
        WHOLE.replace(b"\n", b"\r\n"),
        b"\xef\xbb\xbf" + WHOLE.replace(b"\n", b"\r\n"),
        WHOLE.replace(b"\n", b"\n\n") + b"\r\n \n",
        WHOLE.replace(b'":', b'" : '),
        WHOLE.replace(b'{"end":"export","resources":4,"entries":5}', b'{"entries":5, "resources":4, "end":"export"}'),
        WHOLE.replace("é".encode(), b"\\u00e9"),
    ],
    ids=[
        "as written",
        "no last line end",
        "mark",
        "windows",
        "both",
        "empty lines",
        "spaces",
        "other order",
        "escapes",
    ],
)
def test_export_reformatted_by_other_tools_is_read_identically(data: bytes) -> None:
    found = read(data)

    assert list(found.items()) == list(read(WHOLE).items())
    assert (len([*found.items()]), found.resources["bank"]) == (5, ("acme.bank", 2, None))


def test_export_truncated_at_any_byte_is_refused() -> None:
    for end in range(len(WHOLE.rstrip())):
        why = "it was cut off$" if end >= len(FIRST) else "is empty$" if end == 0 else "this is not an export"
        with pytest.raises(DecodeError, match=rf"^state.jsonl, line \d+: .*{why}"):
            read(WHOLE[:end])


STRANGE = st.one_of(
    st.binary(max_size=8),
    st.sampled_from(["null", "[]", "1e999", '"\\ud800"', "9" * 5000, '{"a":1}']).map(str.encode),
    st.tuples(
        st.sampled_from([*_KEY_ENCODER_BY_TAG, *_PACKER_BY_TAG, *_CLASS_AND_PARSER_BY_TAG, "$none"]),
        st.sampled_from([None, 1, "x", "AA==", [], [1, "a"], [[1, 2]], [1e300, 0, 0], ["a", {}], {"$tuple": [[]]}]),
    ).map(lambda marked: json.dumps(dict([marked])).encode()),
)


@pytest.mark.slow
@given(STRANGE, st.data())
def test_arbitrary_field_values_are_accepted_or_raise_decode_error_with_line_number(
    strange: bytes, data: st.DataObject
) -> None:
    places = [match.span() for match in re.finditer(rb'(?<=:)("[^"]*"|\d+)', WHOLE)]
    start, end = data.draw(st.sampled_from(places))
    refused = ""
    try:
        read(WHOLE[:start] + strange + WHOLE[end:])
    except DecodeError as error:
        refused = str(error)

    assert not refused or refused.startswith("state.jsonl, line ")


@pytest.mark.parametrize("number", range(1, len(LINES) - 1))
def test_export_with_a_missing_line_is_refused(number: int) -> None:
    with pytest.raises(DecodeError, match=r"^state.jsonl, line \d+: "):
        read("\n".join([*LINES[:number], *LINES[number + 1 :]]).encode())


@pytest.mark.parametrize(
    ("line", "why"),
    [
        ('{"resource":"users","key":"cid"}', "an entry of a copycat.map must have key and value, not key"),
        ('{"resource":"users","member":"cid"}', "an entry of a copycat.map must have key and value, not member"),
        ('{"resource":"users"}', "must have key and value, not nothing"),
        ('{"resource":"users","key":"cid","value":null}', "null is not a valid value"),
        ('{"resource":"users","key":null,"value":1}', "None is not a valid key"),
        ('{"resource":"users","key":1.5,"value":1}', "cannot be a key"),
        ('{"resource":"users","key":"cid","value":{"$date":"soon"}}', r"'\$date' has an invalid value"),
        ('{"resource":"users","key":"cid","value":{"$dict":[[1,2],[1,3]]}}', "a key occurs twice"),
        ('{"resource":"users","key":"cid","value":1,"ttl_ms":0}', "ttl_ms must be from 1"),
        ('{"resource":"users","key":"cid","value":1,"ttl_ms":"1"}', "Expected `int"),
        ('{"resource":"users","key":"cid","value":1,"tll_ms":1}', "unknown field `tll_ms`"),
        ('{"resource":"users","key":"cid","value":1e999}', "out of range"),
        ('{"resource":"users","key":"cid","value":1', "truncated"),
        ('{"resource":"users","key":"cid","value":1}}', "malformed"),
        ('{"resource":"users","key":"cid","value":' + "[" * 5000 + "]" * 5000 + "}", "recursion|nested"),
        ('{"resource":"users","key":"cid","value":"' + "x" * (1 << 20) + '"}', "the limit is 1048576"),
        ('{"resource":"users","key":"' + "x" * 4096 + '","value":1}', "the limit is 4096"),
        ('{"resource":"nobody","key":"cid","value":1}', "no line before this one says what type of resource 'nobody'"),
        ('{"resource":"users","type":"copycat.set"}', "is declared twice"),
        ('{"resource":"lock","type":"copycat.lock"}', "locks hold nothing"),
        ('{"resource":"","type":"copycat.set"}', "must not be empty"),
        ('{"resource":"more","type":"copycat.set","key":1}', "or contain an entry, but not both"),
        ("[1]", "Expected `object`"),
        ("users", "malformed"),
        (FIRST, "missing required field|unknown field"),
        (LINES[-1], "5 entries should precede this line; there are 3 with 3. If you added or removed lines, correct"),
    ],
)
def test_invalid_line_is_reported_with_its_number_and_reason(line: str, why: str) -> None:
    with pytest.raises(DecodeError, match=rf"^state.jsonl, line 8: .*({why})"):
        read("\n".join([*LINES[:7], line, *LINES[7:]]).encode())


@pytest.mark.parametrize(
    ("fields", "why"),
    [
        ('"key":"a"', "an entry of a copycat.etcd must have key and value, not key"),
        ('"key":"","value":"1"', "an etcd key must not be empty"),
        ('"key":"a","value":"1","ttl_ms":5', "takes neither ttl_ms nor delay_ms"),
        ('"key":"a","value":1', "1 is neither text nor marked"),
        ('"key":{"$bytes":"?"},"value":"1"', "neither text nor marked"),
        ('"key":{"$tuple":[1]},"value":"1"', "neither text nor marked"),
        ('"key":"b","value":"1"', "\"b\" in 'service' is already on line 3"),
    ],
)
def test_invalid_etcd_store_line_is_reported_with_its_number_and_reason(fields: str, why: str) -> None:
    lines = [
        FIRST,
        '{"resource":"service","type":"copycat.etcd"}',
        '{"resource":"service","key":"b","value":"1"}',
        f'{{"resource":"service",{fields}}}',
        '{"end":"export","resources":1,"entries":2}',
    ]

    with pytest.raises(DecodeError, match=rf"^state.jsonl, line 4: .*{why}"):
        read("\n".join(lines).encode())


@pytest.mark.parametrize(
    ("line", "again", "why"),
    [
        (
            3,
            '{"resource":"users","key":"ann","value":1}',
            r'line 4: "ann" in \'users\' is already on line 3: remove one',
        ),
        (6, '{"resource":"tags","member":"red","ttl_ms":5}', r'line 11: "red" in \'tags\' is already on line 6'),
        (8, '{"resource":"limit","value":11}', "line 11: the value of 'limit' is already on line 8"),
    ],
)
def test_export_with_a_duplicate_key_is_refused(line: int, again: str, why: str) -> None:
    lines = [*LINES[:-1], LINES[-1].replace('"entries":5', '"entries":6')]
    lines.insert(line if line == 3 else len(LINES) - 1, again)

    with pytest.raises(DecodeError, match=f"^state.jsonl, {why}"):
        read("\n".join(lines).encode())


def test_export_lines_may_be_reordered() -> None:
    lines = [FIRST, LINES[6], LINES[4], LINES[1], LINES[7], LINES[3], LINES[5], LINES[2], *LINES[8:]]

    assert sorted(read("\n".join(lines).encode()).items()) == sorted(read(WHOLE).items())


def test_lines_of_one_state_machine_must_be_contiguous() -> None:
    with pytest.raises(DecodeError, match="line 12: the parts of 'bank' are not on consecutive lines"):
        read("\n".join([*LINES[:10], LINES[2], LINES[9], LINES[10]]).encode())


@pytest.mark.parametrize(
    ("data", "why"),
    [
        (b"", "is empty"),
        (b"{}\n", "this is not an export"),
        (b"\x00\x01", "this is not an export"),
        (b'{"name":"ann"}\n', "this is not an export"),
        (WHOLE.replace(b'"format":1', b'"format":2'), "format 2, and this release reads 1"),
        (json.dumps(json.loads(FIRST), indent=2).encode(), "each JSON object on a single line"),
        (WHOLE.decode().encode("latin-1"), "line 4: the line is not UTF-8"),
        (gzip.compress(WHOLE), "gunzip -c"),
        (WHOLE.decode().encode("utf-16"), "must be uncompressed UTF-8"),
        (WHOLE + WHOLE, "line 12: there is more data after the last line"),
    ],
)
def test_error_identifies_a_file_in_another_format(data: bytes, why: str) -> None:
    with pytest.raises(DecodeError, match=why):
        read(data)


def test_file_ending_inside_a_utf8_character_is_reported_as_truncated() -> None:
    text = WHOLE.decode()
    letter = next(at for at, each in enumerate(text) if not each.isascii())

    with pytest.raises(DecodeError, match="line 4: the file ends within this line"):
        read(text[: letter + 1].encode()[:-1])


def nested(depth: int, opening: str = "[", closing: str = "]") -> str:
    return f"{opening * depth}1{closing * depth}"


def export_with(type_name: str, fields: str, header: str = "") -> bytes:
    lines = [
        f"{FIRST[:-1]}{header}}}",
        f'{{"resource":"r","type":"copycat.{type_name}"}}',
        f'{{"resource":"r",{fields}}}',
        '{"end":"export","resources":1,"entries":1}',
    ]
    return "\n".join(lines).encode()


@pytest.mark.parametrize("brackets", [("[", "]"), ('{"a":', "}"), ('{"$tuple":[', "]}")])
@pytest.mark.parametrize(
    ("type_name", "field"),
    [("map", '"key":1,"value":'), ("cache", '"key":1,"value":'), ("value", '"value":'), ("queue", '"item":')],
)
def test_value_is_imported_only_if_a_client_can_read_it(type_name: str, field: str, brackets: tuple[str, str]) -> None:
    (entry,) = read(export_with(type_name, field + nested(64, *brackets))).items()
    assert Serializer().decode_value(entry.value)
    with pytest.raises(DecodeError, match=r"line 3: a value is nested deeper than 64 levels, .*deep_values"):
        read(export_with(type_name, field + nested(65, *brackets)))


@pytest.mark.parametrize("header", [',"deep_values":true', ',"release":"0.17.0"', ',"release":"0.9.1"'])
def test_export_of_programs_with_a_larger_max_depth_is_imported(header: str) -> None:
    assert len([*read(export_with("value", f'"value":{nested(256)}', header)).items()]) == 1
    with pytest.raises(DecodeError, match=r"nested deeper than 256 levels, which clients cannot read$"):
        read(export_with("value", f'"value":{nested(257)}', header))


def test_key_is_imported_only_if_a_client_can_read_it() -> None:
    tuples = ('{"$tuple":[', "]}")
    (entry,) = read(export_with("set", f'"member":{nested(16, *tuples)}')).items()
    assert decode_key(entry.key)
    with pytest.raises(DecodeError, match="line 3: a key has tuples nested deeper than 16"):
        read(export_with("set", f'"member":{nested(17, *tuples)}'))


def test_bytes_of_etcd_have_no_depth() -> None:
    like_arrays = b64encode(b"\x91" * 300).decode()
    assert len([*read(export_with("etcd", f'"key":"a","value":{{"$bytes":"{like_arrays}"}}')).items()]) == 1


@pytest.mark.slow
async def test_deep_values_survive_an_export_and_an_import_by_a_default_client(tmp_path: Path) -> None:
    deep = json.loads(nested(100))
    async with copycat.open(serializer=Serializer(max_depth=200)) as cc:
        await (await cc.create("r", DistributedMap)).put("k", deep)
        await export_state(cc, tmp_path / "export")
        await import_state(cc, BytesIO(export_with("value", f'"value":{nested(200)}').replace(b'"r"', b'"v"')))
    async with copycat.open() as cc:
        assert (await import_state(cc, tmp_path / "export")).entries == 1
