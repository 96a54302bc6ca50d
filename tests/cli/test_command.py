"""Where settings come from, and which source wins."""

import gzip
import json
import logging
import sys
from argparse import ArgumentParser, Namespace
from pathlib import Path
from typing import Any

import pytest

from copycat.cli.command import (
    JsonFormatter,
    Setting,
    SettingError,
    TextFormatter,
    add_flags,
    make_choice_parser,
    make_number_parser,
    positive_duration,
    positive_integer,
    positive_number,
    replace_python_names_with_flags,
    resolve_settings,
)
from copycat.cli.main import NAMES, load, main
from copycat.errors import InvariantError, NoLeaderError
from copycat.util.options import Range

SETTINGS = (
    Setting(name="election-timeout", help="", parse=positive_integer, default=500),
    Setting(name="insecure", help="", is_switch=True, default=False),
    Setting(name="resources", help="", is_list=True, default=()),
    Setting(name="log-level", help="", parse=make_choice_parser("info", "debug"), default="info"),
)


def resolved(
    *flags: str, environment: dict[str, str] | None = None, settings: tuple[Setting, ...] = SETTINGS
) -> Namespace:
    parser = ArgumentParser()
    add_flags(parser, settings)
    options = parser.parse_args(flags)
    resolve_settings(settings, options, command="server", prefix="COPYCAT_", environment=environment or {})
    return options


@pytest.fixture
def config(tmp_path: Path) -> Path:
    file = tmp_path / "copycat.toml"
    file.write_text(
        '[server]\nelection-timeout = 300\ninsecure = true\nresources = ["acme:A", "acme:B"]\n[status]\nother = 1\n'
    )
    return file


def test_settings_precedence_is_flag_then_environment_then_file_then_default(config: Path) -> None:
    file = ("--config", str(config))
    environment = {"COPYCAT_ELECTION_TIMEOUT": "400"}

    assert resolved("--election-timeout", "700", *file, environment=environment).election_timeout == 700
    assert resolved(*file, environment=environment).election_timeout == 400
    assert resolved(*file).election_timeout == 300
    assert resolved().election_timeout == 500


def test_config_file_path_can_come_from_the_environment(config: Path) -> None:
    assert resolved(environment={"COPYCAT_CONFIG": str(config)}).election_timeout == 300


def test_boolean_settings_are_parsed_from_flags_environment_and_file(config: Path) -> None:
    assert resolved("--insecure").insecure is True
    assert resolved(environment={"COPYCAT_INSECURE": "yes"}).insecure is True
    assert resolved("--config", str(config), environment={"COPYCAT_INSECURE": "0"}).insecure is False
    assert resolved("--config", str(config)).insecure is True
    assert resolved().insecure is False


@pytest.mark.parametrize(
    ("to_programs", "at_the_prompt"),
    [
        ("give election_timeout= a number", "give --election-timeout a number"),
        ("start it with insecure=True; else", "start it with --insecure; else"),
        ("pass transport=TcpTransport(insecure=True)", "pass --insecure"),
        ("copycat.open(directory, insecure=True) in each", "copycat.open(directory, insecure=True) in each"),
        ("write resources=host:port", "write resources=host:port"),
        (r"C:\election_timeout is in use", r"C:\election_timeout is in use"),
        ("not_insecure=True, other=", "not_insecure=True, other="),
        ("keeps 128 MiB (election_timeout, and more): wait", "keeps 128 MiB (--election-timeout, and more): wait"),
        ("with election_timeout=0 it starts", "with --election-timeout 0 it starts"),
        ("value 'election_timeout' is 5, 'insecure=True' too", "value 'election_timeout' is 5, 'insecure=True' too"),
        (
            "resources of data/election_timeout or my_election_timeout",
            "resources of data/election_timeout or my_election_timeout",
        ),
    ],
)
def test_parameter_names_in_messages_are_rewritten_as_flags(to_programs: str, at_the_prompt: str) -> None:
    assert replace_python_names_with_flags(to_programs, SETTINGS) == at_the_prompt


def test_toml_list_is_equivalent_to_a_comma_separated_string(tmp_path: Path) -> None:
    file, settings = tmp_path / "copycat.toml", (Setting(name="members", help=""),)
    file.write_text('[server]\nmembers = ["a=h:1", "b=h:2"]\n')
    assert resolved("--config", str(file), settings=settings).members == "a=h:1,b=h:2"

    file.write_text('[server.members]\na = "h:1"\n')
    with pytest.raises(SettingError, match="members: expected a string, not a table"):
        resolved("--config", str(file), settings=settings)


def test_list_setting_accepts_repeated_flags_and_comma_separated_values(config: Path) -> None:
    assert resolved("--resources", "x:X,y:Y", "--resources", "z:Z").resources == ["x:X", "y:Y", "z:Z"]
    assert resolved(environment={"COPYCAT_RESOURCES": "x:X,y:Y"}).resources == ["x:X", "y:Y"]
    assert resolved("--config", str(config)).resources == ["acme:A", "acme:B"]


@pytest.mark.parametrize(
    ("flags", "environment", "expected"),
    [
        (["--election-timeout", "soon"], {}, "--election-timeout: 'soon' is not a positive integer"),
        ([], {"COPYCAT_ELECTION_TIMEOUT": "0"}, "COPYCAT_ELECTION_TIMEOUT: '0' is not"),
        ([], {"COPYCAT_INSECURE": "perhaps"}, "COPYCAT_INSECURE: 'perhaps' is neither yes nor no"),
        (["--log-level", "loud"], {}, "--log-level: 'loud' is not one of info, debug"),
        (["--config", "nowhere.toml"], {}, "nowhere.toml cannot be read: No such file"),
    ],
)
def test_invalid_value_is_reported_with_its_source(
    flags: list[str], environment: dict[str, str], expected: str
) -> None:
    with pytest.raises(SettingError) as caught:
        resolved(*flags, environment=environment)

    assert expected in str(caught.value)


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("[server]\nelection-timeout = 'x'\n", "[server] election-timeout: 'x' is not a positive integer"),
        (
            "[server]\nelection-timeuot = 1\n",
            "there is no setting election_timeuot; the settings are election-timeout, ",
        ),
        ("server = 1\n", "server is a value, not a table"),
        ("[server\n", "is not TOML"),
        ('[server]\ndata = "C:\\data"\n', "write a path with backslashes in single quotes"),
    ],
)
def test_invalid_config_file_is_reported_with_its_path(tmp_path: Path, text: str, expected: str) -> None:
    file = tmp_path / "copycat.toml"
    file.write_text(text)

    with pytest.raises(SettingError) as caught:
        resolved("--config", str(file))

    assert str(file) in str(caught.value)
    assert expected in str(caught.value)


WINDOWS = '[server]\r\nresources = ["ä:A"]\r\nelection-timeout = 300\r\n\r'


@pytest.mark.parametrize("data", [WINDOWS.encode(), WINDOWS.encode("utf-8-sig")], ids=["no mark", "mark"])
def test_config_file_saved_on_windows_is_read_correctly(tmp_path: Path, data: bytes) -> None:
    file = tmp_path / "copycat.toml"
    file.write_bytes(data)

    options = resolved("--config", str(file))
    assert (options.resources, options.election_timeout) == (["ä:A"], 300)


@pytest.mark.parametrize(
    ("data", "expected"),
    [
        (WINDOWS.encode("cp1252"), "must be uncompressed UTF-8, and line 2 is not"),
        (WINDOWS.encode("utf-16"), "must be uncompressed UTF-8, and line 1 is not"),
        (gzip.compress(WINDOWS.encode(), mtime=0), "must be uncompressed UTF-8, and line 1 is not"),
        ("[server]".encode("utf-16-le"), "is not TOML in UTF-8"),
    ],
    ids=["cp1252", "utf-16", "gzip", "utf-16 without a mark"],
)
def test_config_file_in_an_unsupported_encoding_is_rejected_with_its_path(
    tmp_path: Path, data: bytes, expected: str
) -> None:
    file = tmp_path / "copycat.toml"
    file.write_bytes(data)

    with pytest.raises(SettingError) as caught:
        resolved("--config", str(file))

    assert str(file) in str(caught.value)
    assert expected in str(caught.value)


@pytest.mark.parametrize("end", ["\r", "\n", "\r\n"])
def test_carriage_returns_and_byte_order_marks_are_stripped_from_values(config: Path, end: str) -> None:
    environment = {
        "\ufeffCOPYCAT_CONFIG": f"{config}{end}",  # the first line of a file with a byte order mark
        "COPYCAT_INSECURE": f"no{end}",
        "COPYCAT_RESOURCES": f"x:X,y:Y{end}",
        "COPYCAT_LOG_LEVEL": f"\ufeffdebug{end}",
    }

    options = resolved("--election-timeout", f"700{end}", environment=environment)
    assert (options.insecure, options.resources, options.log_level) == (False, ["x:X", "y:Y"], "debug")
    assert options.election_timeout == 700
    assert resolved(environment=environment).election_timeout == 300


@pytest.mark.posix
def test_trailing_carriage_return_is_kept_if_that_directory_exists(tmp_path: Path) -> None:
    settings = (Setting(name="data", help=""),)
    given = f"{tmp_path}/data\r"

    assert resolved(environment={"COPYCAT_DATA": given}, settings=settings).data == f"{tmp_path}/data"
    Path(given).mkdir()
    assert resolved(environment={"COPYCAT_DATA": given}, settings=settings).data == given


def test_setting_outside_a_toml_table_is_ignored_with_a_warning(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    file = tmp_path / "copycat.toml"
    file.write_text("election-timeout = 300\n[server]\ninsecure = true\n")
    options = resolved("--config", str(file))
    assert (options.election_timeout, options.insecure) == (500, True)
    assert "election-timeout is ignored there: write [server] above it" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("header", "name", "advice"),
    [
        ("[Server]", "Server", "did you mean [server]?"),
        ("[SERVER]", "SERVER", "did you mean [server]?"),
        ("[[servers]]", "servers", "did you mean [server]?"),
        ("[tool.copycat.server]", "tool", "this command reads [server]"),
    ],
)
def test_table_that_names_no_command_is_ignored_with_a_warning(
    header: str, name: str, advice: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    file = tmp_path / "copycat.toml"
    file.write_text(f"{header}\nelection-timeout = 300\n")
    assert resolved("--config", str(file)).election_timeout == 500
    assert capsys.readouterr().err == f"{file}: [{name}] is ignored, because there is no such command: {advice}\n"


@pytest.mark.slow
def test_tables_of_other_commands_cause_no_warning(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    file = tmp_path / "copycat.toml"
    file.write_text("".join(f"[{name}]\n" for name in (*NAMES, "backups")))
    assert main(["completion", "bash", "--config", str(file)]) == 0
    [warning] = capsys.readouterr().err.splitlines()
    assert warning.endswith("did you mean [backup]?")


def test_error_for_a_missing_required_setting_lists_its_possible_sources() -> None:
    settings = (Setting(name="id", help="", is_required=True),)

    with pytest.raises(SettingError, match=r"--id, or COPYCAT_ID in the environment, or id under \[server\]"):
        resolved(settings=settings)

    assert resolved(environment={"COPYCAT_ID": "a"}, settings=settings).id == "a"


@pytest.mark.parametrize("text", ["0", "-1", "nan", "inf", "x", ""])
def test_positive_number_parsers_reject_non_positive_and_non_finite_values(text: str) -> None:
    with pytest.raises(ValueError, match="not a positive"):
        positive_number(text)
    with pytest.raises(ValueError, match="not a positive"):
        positive_integer(text)


@pytest.mark.parametrize(
    ("unit", "read"),
    [
        ("MiB", {"0": 0, "4096": 4096, "2GiB": 2048, "1.5 GiB": 1536, "512KiB": 0.5, "1MB": 10**6 / 2**20}),
        ("bytes", {"7": 7, "2KiB": 2048, "2KB": 2000}),
        ("ms", {"500": 500, "500ms": 500, "0.5s": 500, "1.1s": 1100}),
        ("seconds", {"90": 90, "10m": 600, "1h": 3600, "50ms": 0.05}),
        ("microseconds", {"500": 500, "0.5ms": 500}),
        ("revisions", {"12": 12}),
    ],
)
def test_number_parser_converts_units_and_enforces_its_range(unit: str, read: dict[str, float]) -> None:
    number = make_number_parser(Range(0, 4096, unit))
    assert {text: number(text) for text in read} == read

    for text in ("-1", "4097", "1.5", "64M", "", "²", "nan", "-1s", "1TiB", "1d", "s", "1" * 400 + "s"):
        with pytest.raises(ValueError, match=f"is not a whole number of {unit} from 0 to 4096"):
            number(text)


def test_every_duration_or_size_setting_accepts_a_unit_suffix() -> None:
    examples = {"SECONDS": "2m", "S": "2m", "TIME": "2m", "MS": "2s", "US": "2ms", "MIB": "2GiB"}
    meant = {"2m": 120, "2s": 2000, "2ms": 2000, "2GiB": 2048}
    settings = [each for name in NAMES for each in load(name).settings if each.metavar in examples]

    assert len(settings) > 25
    for setting in settings:
        text = examples[setting.metavar or ""]
        assert setting.parse(text) == meant[text], setting.name


@pytest.mark.parametrize("command", ["backup", "import", "repair"])
def test_destructive_flag_set_in_the_environment_prints_a_warning(
    command: str, capsys: pytest.CaptureFixture[str]
) -> None:
    daring = [each for each in load(command).settings if each.is_destructive]
    assert daring
    for setting in daring:
        variable = setting.variable("COPYCAT_")
        resolved(f"--{setting.name}", environment={variable: "yes"}, settings=(setting,))
        resolved(environment={variable: "no"}, settings=(setting,))
        assert capsys.readouterr().err == ""
        assert getattr(resolved(environment={variable: "yes"}, settings=(setting,)), setting.attribute_name)
        assert f"{variable} in the environment means --{setting.name}" in capsys.readouterr().err


def test_duration_defaults_to_seconds_and_accepts_a_unit_suffix() -> None:
    assert [*map(positive_duration, ("0.5", "1e3", "90s", "5m"))] == [0.5, 1000, 90, 300]
    for text, words in (
        ("0", "not a positive number"),
        ("0s", "not a positive number"),
        ("5 min", "write seconds, or 90s"),
    ):
        with pytest.raises(ValueError, match=words):
            positive_duration(text)


# -- log lines ---------------------------------------------------------------------------------------------------------
#
# The log of a server as JSON: the same fields on every line, whatever is logged.


def record(error: Exception | None = None, **extra: Any) -> logging.LogRecord:
    information: Any = None
    if error is not None:
        try:
            raise error
        except Exception:
            information = sys.exc_info()
    made = logging.getLogger("copycat.test").makeRecord(
        "copycat.test", logging.WARNING, "file.py", 7, "%s is löst", ("c",), information, extra=extra
    )
    made.created = 1_766_188_800.25
    return made


def test_json_log_line_puts_structured_fields_under_extra() -> None:
    line = JsonFormatter("a").format(record(event="no_leader", member="c", missing=["b", "c"], path=object))
    assert "\n" not in line
    assert json.loads(line) == {
        "time": "2025-12-20T00:00:00.250+00:00",
        "level": "WARNING",
        "event": "no_leader",
        "member": "a",
        "message": "c is löst",
        "extra": {"member": "c", "missing": ["b", "c"], "path": "<class 'object'>", "logger": "copycat.test"},
    }


def test_json_log_line_omits_the_local_member_from_extra_and_defaults_event_to_null() -> None:
    line = json.loads(JsonFormatter("a").format(record(member="a")))
    assert (line["member"], line["event"], line["extra"]) == ("a", None, {"logger": "copycat.test"})


def test_log_formatters_rewrite_parameter_names_as_flags() -> None:
    settings, said = (Setting(name="memory-limit", help=""),), record()
    said.msg = "%s takes too much: give it more (memory_limit)"

    assert TextFormatter(settings).format(said).endswith("c takes too much: give it more (--memory-limit)")
    assert json.loads(JsonFormatter("a", settings).format(said))["message"].endswith("(--memory-limit)")


def test_log_formatters_include_a_traceback_only_for_internal_errors() -> None:
    told, bug = record(NoLeaderError("start b")), record(InvariantError("a truth does not hold"))
    assert "traceback" not in json.loads(JsonFormatter("a").format(told))["extra"]
    assert "InvariantError: a truth" in json.loads(JsonFormatter("a").format(bug))["extra"]["traceback"]
    assert "Traceback" not in TextFormatter().format(told)
    assert "Traceback" in TextFormatter().format(bug)
