"""`copycat grant`, `revoke`, `access` and `user`, at a member that takes certificates."""

import asyncio
import json
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import pytest

import copycat
from copycat.cli.authority import CertificateAuthority
from copycat.cli.command import EXIT_UNAVAILABLE
from copycat.cli.main import main
from copycat.collections import DistributedMap
from copycat.coordination import DistributedLeaderElection, DistributedLock, DistributedQueue, DistributedSemaphore
from copycat.errors import AuthenticationError, LostError, PermissionDeniedError
from copycat.io.transport.transport import Role
from copycat.testing.processes import free_ports
from tests.platforms import WINDOWS
from tests.support.certificates import Certificates, serial_of
from tests.support.command_line import finish, first_line, start
from tests.web.support import ask, console_of

Run = Callable[..., Awaitable[tuple[int, str]]]

AUTHORITY = CertificateAuthority.new(datetime.now(UTC))


@pytest.fixture
async def run(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> AsyncIterator[Run]:
    """Runs a command as `admin`, or as who `by` names, "" for nobody; gives its exit status, and what it said."""
    certificates = Certificates(tmp_path, AUTHORITY)
    for name in ("admin", "orders"):
        certificates.user(name)
    members = f"a=127.0.0.1:{free_ports(1)[0]}"
    (tmp_path / "members").write_text(members)

    async def run(*words: str, by: str = "admin") -> tuple[int, str]:
        file = str(tmp_path / f"{by}.pem") if by else ""
        arguments = [*words, "--members", members, "--tls", file, "--timeout", "10"]
        status = await asyncio.to_thread(main, arguments)
        said = capsys.readouterr()
        return status, (said.out or said.err).strip()

    async with copycat.open(
        tmp_path / "data", id="a", members=members, tls=certificates.member("a"), session_timeout=3
    ):
        yield run


@pytest.mark.slow
async def test_grant_and_revoke_commands_control_user_rights_and_certificates(run: Run, tmp_path: Path) -> None:
    url, file = f"copycat://{(tmp_path / 'members').read_text()}", tmp_path / "orders.pem"
    serial = serial_of(file)

    assert await run("access", "watch") == (0, "permissions: watch")
    assert await run("grant", "orders", "read,create", "orders") == (0, "orders has read,create: orders")
    async with copycat.open(f"{url}/orders", tls=file, session_timeout=3) as cc:
        carts = await cc.create("carts", DistributedMap[str, int])
        await carts.put("k", 1)
        status, log = await run("access", "log")
        assert status == 0
        assert "user/admin (" in log
        assert ": grant orders orders read,create" in log
        assert "user/orders: no right to write at 'orders/carts'" in log

        assert await run("access", "on") == (0, "permissions: on")
        with pytest.raises(PermissionDeniedError):
            await carts.put("k", 2)
        assert await run("grant", "orders", "write", "orders") == (0, "orders has write: orders")
        await carts.put("k", 3)
        assert await run("revoke", "orders", "create", "orders") == (0, "orders has no create any more at orders")

        assert await run("user", "revoke", "orders", serial) == (0, f"certificate {serial} of orders is revoked")
        with pytest.raises(AuthenticationError, match=r"not allowed: certificate .* of user/orders is revoked"):
            await copycat.open(url, tls=file)

    status, shown = await run("access", "show")
    assert status == 0
    assert shown.splitlines()[:3] == ["permissions: on", "user     path     rights", "orders   orders   read,write"]
    assert shown.endswith("of user/orders")


@pytest.mark.slow
async def test_commands_report_that_the_server_requires_a_client_certificate(run: Run, tmp_path: Path) -> None:
    file = str(tmp_path / "file")
    (tmp_path / "lines").write_text('{"copycat":"export","format":1}\n{"end":"export","resources":0,"entries":0}\n')
    for words in (
        ("access", "show"),
        ("backup", file),
        ("export", "--output", file),
        ("import", str(tmp_path / "lines")),
        ("member", "promote", "a"),
        ("member", "transfer", "a"),
        ("put", "users", "ann", "1"),
    ):
        told = f"copycat {words[0]}: not allowed: this server takes nobody without a certificate: give --tls the file"
        status, said = await run(*words, by="")
        assert (status, said[: len(told)]) == (EXIT_UNAVAILABLE, told)


@pytest.mark.slow
async def test_grant_and_access_commands_support_json_output(run: Run) -> None:
    assert json.loads((await run("grant", "orders", "administer", "--prepare", "--json"))[1]) == {
        "user": "orders",
        "rights": ["administer"],
        "path": "",
    }
    assert json.loads((await run("access", "show", "--json", by="orders"))[1]) == {
        "mode": "off",
        "grants": [{"user": "orders", "path": "", "rights": ["administer"]}],
        "revoked": {},
    }
    log = json.loads((await run("access", "log", "--json"))[1])
    assert [(act["caller"], act["act"], act["arguments"]) for act in log["acts"]] == [
        ("user/admin", "grant", ["orders", "", 16])
    ]


@pytest.mark.slow
async def test_commands_say_that_permissions_are_not_enforced(run: Run) -> None:
    status, said = await run("grant", "orders", "read", "orders")
    assert (status, "permissions are off" in said, "--prepare" in said) == (1, True, True)
    assert await run("access", "show") == (0, "permissions: off")

    for mode, words in {"off": "permissions are off", "watch": "permissions are only watched", "on": ""}.items():
        await run("access", mode)
        await run("grant", "orders", "read,write", "orders", "--prepare")
        for command in (("revoke", "orders", "read", "orders"), ("status",)):
            status, said = await run(*command)
            assert (status, words in said, "permissions" in said) == (0, True, bool(words)), said
        assert json.loads((await run("revoke", "orders", "write", "orders", "--json"))[1])["mode"] == mode


@pytest.mark.slow
async def test_administrator_can_revoke_their_own_right_to_administer(run: Run) -> None:
    await run("access", "on")
    await run("grant", "orders", "administer")
    said = "orders has no administer any more granted for everywhere"
    assert await run("revoke", "orders", "administer", by="orders") == (0, said)


@pytest.mark.slow
async def test_admin_commands_work_on_a_shared_directory_without_a_certificate(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    async with copycat.open(tmp_path, shared=True):
        status = await asyncio.to_thread(
            main, ["grant", "ann", "read", "users", "--prepare", "--members", str(tmp_path)]
        )
        assert (status, capsys.readouterr().out) == (0, "ann has read: users\n")
        assert await asyncio.to_thread(main, ["access", "log", "--members", str(tmp_path)]) == 0
        assert "member/node-1 (no certificate): grant ann users read" in capsys.readouterr().out


@pytest.mark.slow
async def test_get_does_not_print_the_default_for_a_resource_that_permissions_hide(run: Run) -> None:
    await run("put", "config", "limit", "5")
    await run("grant", "orders", "read", "orders", "--prepare")
    assert await run("get", "nothing", "limit", "--default", "100", by="orders") == (0, "100")
    await run("access", "on")

    status, message = await run("get", "config", "limit", "--default", "100", by="orders")

    assert status == 3
    assert "no right to read at 'config'" in message
    assert await run("get", "orders/config", "limit", "--default", "100", by="orders") == (0, "100")


@pytest.mark.slow
async def test_user_without_the_right_to_read_can_put_and_remove_text_keys(run: Run) -> None:
    key = "9f3a6d10-0000-4000-8000-000000000002"
    await run("grant", "orders", "write,create", "inbox", "--prepare")
    await run("grant", "orders", "create", "other", "--prepare")
    await run("access", "on")

    assert (await run("put", "inbox", key, "1", by="orders"))[0] == 0
    assert (await run("remove", "inbox", key, by="orders"))[0] == 0
    assert json.loads((await run("access", "log", "--json"))[1])["refusals"] == []
    assert (await run("put", "other", key, "1", by="orders"))[0] == EXIT_UNAVAILABLE
    assert "other" not in (await run("resources"))[1]


@pytest.mark.slow
async def test_unreadable_path_does_not_hide_other_paths_from_listings(run: Run, tmp_path: Path) -> None:
    url = f"copycat://{(tmp_path / 'members').read_text()}"
    async with copycat.open(url, tls=tmp_path / "admin.pem") as cc:
        for path in ("inbox", "orders/carts", "hidden"):
            await cc.create(path, DistributedMap)
            await cc.create(f"{path}/lock", DistributedLock)
    await run("grant", "orders", "read", "orders", "--prepare")
    await run("grant", "orders", "write,lock", "inbox", "--prepare")
    await run("access", "on")

    nothing = "there are none that this user has a right to"
    assert (await run("resources", "hid", by="orders"))[1] == f"{nothing} whose paths begin with 'hid'"
    assert (await run("locks", "hid", by="orders"))[1] == f"{nothing} whose paths begin with 'hid'"
    _, resources = await run("resources", by="orders")
    _, locks = await run("locks", by="orders")

    assert [line.split(maxsplit=2) for line in resources.splitlines()[1:]] == [
        ["inbox", "map", "no right to read"],
        ["inbox/lock", "lock"],
        ["orders/carts", "map", "0"],
        ["orders/carts/lock", "lock"],
    ]
    assert [line.split(maxsplit=2) for line in locks.splitlines()[1:]] == [
        ["inbox/lock", "lock", "no right to read"],
        ["orders/carts/lock", "lock"],
    ]
    told = [json.loads(line) for line in (await run("locks", "--json", by="orders"))[1].splitlines()]
    assert [each["holding"] for each in told] == [None, 0]
    assert "no right" not in (await run("access", "log"))[1]


@pytest.mark.slow
@pytest.mark.parametrize("type_", [DistributedLock, DistributedLeaderElection, DistributedSemaphore, DistributedQueue])
async def test_release_ends_the_session_of_the_holder_and_names_the_admin_in_the_error(
    run: Run, tmp_path: Path, type_: Any
) -> None:
    url = f"copycat://{(tmp_path / 'members').read_text()}"
    async with copycat.open(url, tls=tmp_path / "orders.pem", session_timeout=30, name="night job") as cc:
        thing = await cc.create("thing", type_)
        if type_ is DistributedQueue:
            await thing.put("item")
        claim = getattr(thing, "hold", None) or getattr(thing, "take", None) or thing.lead
        asked: list[asyncio.Task[tuple[int, str]]] = []

        async def hang() -> None:
            async with claim(**({"limit": 2} if type_ is DistributedSemaphore else {})) as held:
                asked.append(asyncio.create_task(run("release", "thing", str(held.token))))
                await asyncio.Event().wait()

        with pytest.raises(LostError, match="the session ended: user/admin ended it") as lost:
            await hang()

        passes = f"'thing', token {lost.value.token}, passes on in about 30 s"
        assert await asked[0] == (0, f"the session of night job is ended: {passes}")


@pytest.mark.long
@pytest.mark.process
@pytest.mark.parametrize(
    ("words", "reason"),
    [
        (("release", "jobs/lock"), "the session ended: user/admin ended it"),
        (("revoke", "orders", "lock", "jobs"), "the session ended: user/orders has lost a right"),
        (("user", "revoke", "orders"), "of user/orders is revoked"),
    ],
)
async def test_lock_command_reports_the_admin_action_that_ended_its_lock(
    run: Run, tmp_path: Path, words: tuple[str, ...], reason: str
) -> None:
    file = tmp_path / "orders.pem"
    await run("grant", "orders", "read,create,lock", "jobs", "--prepare")
    await run("access", "on")
    way = ("--members", (tmp_path / "members").read_text(), "--tls", str(file))
    times = ("--session-timeout", "6", "--kill-after", "1")
    process = start("lock", "jobs/lock", *way, *times, "--", "sh", "-c", "echo begun; sleep 100")
    try:
        assert await asyncio.to_thread(first_line, process) == "begun\n"
        assert (await run("release", "jobs/lock", by="orders"))[0] == EXIT_UNAVAILABLE, "who may not administer"
        assert (await run(*words, *[serial_of(file)] * (words[0] == "user")))[0] == 0
        _, said = await asyncio.to_thread(process.communicate)
    finally:
        finish(process)

    assert (process.returncode, reason in said, "no contact" in said) == (125, True, False), said


@pytest.mark.slow
async def test_access_log_is_chronological_and_can_be_filtered_by_user_and_time(run: Run) -> None:
    await run("grant", "ann", "read", "--prepare")
    await run("grant", "orders", "administer", "--prepare", by="orders")
    await run("grant", "bob", "read", "--prepare")

    async def lines(*flags: str) -> list[str]:
        status, said = await run("access", "log", *flags)
        assert status == 0
        return said.splitlines()

    whole = await lines()
    refused = "user/orders: no right to administer in the whole cluster: grant orders administer"
    assert [line.rpartition(": ")[2] for line in whole] == [
        "grant ann read",
        "grant orders administer",
        "grant bob read",
    ]
    assert whole[1].endswith(refused)
    assert await lines("--user", "orders") == await lines("--user", "user/orders") == [whole[1]]
    assert await lines("--user", "admin", "--since", "1h") == whole[::2]
    first, last = whole[0][:20], whole[-1][:20]
    assert await lines("--since", first, "--until", last) == await lines("--since", "2001-01-01") == whole
    for flags in (("--until", "1h"), ("--since", "2999-01-01T06:00+02:00"), ("--user", ""), ("--user", "ann")):
        assert await lines(*flags) == ["the log has no entries for that user or time"]
    facts = json.loads((await lines("--user", "orders", "--json"))[0])
    assert (facts["acts"], len(facts["refusals"])) == ([], 1)


@pytest.mark.long
async def test_user_sees_only_their_own_quota_in_the_cli_and_the_console(run: Run, tmp_path: Path) -> None:
    await run("grant", "orders", "read", "shop", "--prepare")
    await run("access", "on")
    for path in ("shop", "bank"):
        await run("quota", "set", "--path", path, "--bytes", "2KiB")

    status, shown = await run("quota", by="orders")
    async with copycat.open(f"copycat://{(tmp_path / 'members').read_text()}", tls=tmp_path / "orders.pem") as cc:
        while not (page := (await ask(console_of(cc), "/cluster.json")).json)["quotas"]:
            pass  # a busy host may be too late for one look

    assert (status, shown.splitlines()[1].split()) == (0, ["path", "shop", "-", "0", "of", "2,048", "-", "-", "0"])
    assert "bank" not in shown
    assert page["quotas"] == [{"team": "path shop", "shares": {"bytes": [0, 2048]}, "refusals": 0}]


@pytest.mark.long
async def test_control_characters_in_names_cannot_forge_output_or_log_lines(
    run: Run, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("INFO", "copycat")
    name = "eve\nforged\x1b[31m"
    (tmp_path / "eve.pem").write_bytes(AUTHORITY.issue(Role.USER, name, datetime.now(UTC)))
    steps: list[tuple[str, ...]] = [
        ("admin", "put", name, name, "1"),
        ("admin", "grant", name, "read", name, "--prepare"),
        ("admin", "grant", f"member/{name}", "read", "--prepare"),
        ("admin", "revoke", name, "write", name),
        ("admin", "access", "on"),
        ("eve", "put", name, "key", "1"),
        ("eve", "get", name),
        ("eve", "grant", name, "administer"),
        ("eve", "resources"),
        ("admin", "release", name),
        ("admin", "quota", "set", "--path", name, "--entries", "1"),
        ("admin", "quota", "set", "--user", name, "--sessions", "9"),
        ("admin", "put", name, "beyond", "1"),
        ("eve", "quota"),
        ("admin", "revoke", name, "read", name),
        ("admin", "user", "revoke", f"{name}2", serial_of(tmp_path / "eve.pem")),
        ("admin", "user", "revoke", name, serial_of(tmp_path / "eve.pem")),
        ("eve", "get", name),
        ("eve", "status"),
        *(("admin", *words) for words in (("access", "show"), ("access", "log"), ("status",))),
    ]

    said = [(await run(*words, by=user))[1] for user, *words in steps]

    assert sum("forged" in each for each in said) >= len(steps) - 3
    assert [each for each in said if "\nforged" in each or "\x1b" in each] == []
    assert [each for each in caplog.messages if not each.isprintable()] == []


@pytest.mark.long
async def test_commands_escape_the_control_characters_of_arguments_and_of_the_log(
    run: Run, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    odd = "x\nforged\x1b[31m\x9b"
    said = [
        (await run("grant", "orders", "read", odd, "--prepare", by="orders"))[1],
        (await run("put", "map", odd, odd))[1],
    ]
    await asyncio.to_thread(main, ["inspect", str(tmp_path / "data"), "--records"])  # before a backup compacts the log
    said.append(capsys.readouterr().out)
    assert r"asks for: grant orders x\nforged" in said[-1]
    for words in (
        *(("get", odd), ("get", "map", odd * 2), ("remove", odd, odd), ("queue", odd), ("release", odd)),
        *(("resources", odd), ("locks", odd), ("jobs", "--run", odd), ("export", "--names", odd)),
        *(("member", "remove", odd), ("member", "transfer", odd), ("user", "revoke", "orders", odd)),
        *(("import", odd), ("backup", f"{odd}/file"), ("status", "--config", odd), ("access", "show", odd)),
    ):
        with suppress(SystemExit):
            said.append((await run(*words))[1])
    offline: list[tuple[object, ...]] = [
        ("inspect", tmp_path / "data", "--at", "end", "--resource", "map"),
        ("inspect", tmp_path / "data", "--records", odd),
        *((command, odd) for command in ("inspect", "status")),
    ]
    if not WINDOWS:  # its file names have no control characters
        file = tmp_path / odd
        for words in (("backup", f"{file}.b"), ("export", "--output", f"{file}.e"), ("import", f"{file}.e")):
            status, text = await run(*words)
            assert status == 0
            said.append(text)
        offline += [
            ("inspect", f"{file}.b"),
            ("restore", f"{file}.b", "--check"),
            ("restore", f"{file}.b", "--id", "a", "--data", file, "--members", "a=127.0.0.1:1"),
            ("repair", file, "--to", f"{file}.r", "--accept-loss"),
            ("certificates", "--members", "a", "--directory", f"{file}.c"),
        ]
    for arguments in offline:
        with suppress(SystemExit):
            await asyncio.to_thread(main, [*map(str, arguments)])
        said.append("".join(capsys.readouterr()))
        assert "forged" in said[-1], arguments

    assert [each for each in said if "\nforged" in each or "\x1b" in each or "\x9b" in each] == []


@pytest.mark.slow
async def test_user_revoke_takes_the_output_of_openssl_and_refuses_the_number_of_a_ca(run: Run, tmp_path: Path) -> None:
    status, said = await run("user", "revoke", "ca", f"serial={AUTHORITY.certificate.serial_number:X}")
    assert (status, "belongs to a CA, which cannot be revoked" in said) == (1, True)

    serial = serial_of(tmp_path / "orders.pem")
    assert await run("user", "revoke", "orders", f"serial={serial}\n") == (
        0,
        f"certificate {serial} of orders is revoked",
    )
    assert (await run("quota", by="orders"))[0] == EXIT_UNAVAILABLE


@pytest.mark.long
async def test_program_whose_file_was_renewed_before_the_revocation_keeps_its_watch(run: Run, tmp_path: Path) -> None:
    url, file = f"copycat://{(tmp_path / 'members').read_text()}", tmp_path / "orders.pem"
    old = serial_of(file)
    async with copycat.open(url, tls=file) as cc, (await cc.create("map", DistributedMap)).watch() as watch:
        Certificates(tmp_path, AUTHORITY).user("orders")
        assert (await run("user", "revoke", "orders", old))[0] == 0
        assert (await run("put", "map", "k", "1"))[0] == 0
        assert [each.new for each in await anext(watch)] == [1]


@pytest.mark.long
async def test_permission_error_for_an_admin_command_lists_the_allowed_callers(run: Run) -> None:
    status, said = await run("grant", "orders", "write", by="orders")

    assert status == EXIT_UNAVAILABLE
    assert said.startswith("copycat grant: not allowed: user/orders may not do this: members, user admin, and who has")


@pytest.mark.parametrize(
    ("arguments", "says"),
    [
        (["grant", "orders", "fly", "--members", "h:1"], "'fly' is not a right: choose from read, write, create, lock"),
        (["grant", "orders", "read"], "name the members: --members host:port,..."),
        (["access", "show", "--user", "ann"], "--user, --since and --until are only for `copycat access log`"),
        (["access", "log", "--since", "monday"], "'monday' is not a time: write an age"),
        (["access", "log", "--since", "1h", "--until", "2h"], "--since is later than --until"),
        (["quota", "set", "--path", "a", "--bytes", "1M"], "'1M' is not a number of bytes or a size"),
        (["access", "perhaps"], "invalid choice: 'perhaps'"),
    ],
)
def test_usage_error_exits_with_status_2(
    arguments: list[str], says: str, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("COPYCAT_MEMBERS", raising=False)
    with pytest.raises(SystemExit) as exit:
        main(arguments)
    assert exit.value.code == 2
    assert says in capsys.readouterr().err


@pytest.mark.long
async def test_quota_command_sets_shows_and_removes_a_quota(run: Run, tmp_path: Path) -> None:
    url = f"copycat://{(tmp_path / 'members').read_text()}"
    assert await run("quota") == (0, "no quotas")
    assert await run("quota", "set", "--path", "shop", "--entries", "2") == (0, "path shop: limited")
    assert (await run("quota", "set", "--user", "", "--sessions", "1"))[0] == 0
    async with copycat.open(url, tls=tmp_path / "orders.pem", session_timeout=3) as cc:
        carts = await cc.create("shop/carts", DistributedMap[str, int])
        await carts.put("k", 1)
        status, shown = await run("quota", "show")

        assert (status, [line.split() for line in shown.splitlines()]) == (
            0,
            [
                ["team", "entries", "bytes", "sessions", "commands/s", "refused"],
                ["path", "shop", "1", "of", "2", "-", "-", "-", "0"],
                ["callers", "without", "a", "certificate", "-", "-", "0", "of", "1", "-", "0"],
            ],
        )
        status, facts = await run("quota", "--json")
        assert [(each["user"], each["path"], each["used"]["entries"]) for each in json.loads(facts)] == [
            (None, "shop", 1),
            ("", None, 0),
        ]
    assert (await run("quota", "remove", "--user", "shop"))[0] == 1
    assert await run("quota", "remove", "--path", "shop/") == (0, "path shop: no quota")
    status, message = await run("quota", "remove", "--path", "shop")
    assert (status, "path shop has no quota, so nothing was removed" in message) == (1, True)
    assert (await run("quota", "set", "--path", "shop", "--entries", "0"))[0] == 1


@pytest.mark.parametrize(
    ("words", "why"),
    [
        (["set", "--entries", "1"], "name the owner of the quota"),
        (["set", "--user", "a", "--path", "b", "--entries", "1"], "name the owner of the quota"),
        (["set", "--path", "b"], "name at least one limit"),
        (["remove", "--path", "b", "--entries", "1"], "remove takes no limits"),
        (["--path", "b"], "to set a limit, write"),
    ],
)
def test_quota_command_without_a_target_or_a_limit_is_a_usage_error(
    words: list[str], why: str, capsys: pytest.CaptureFixture[str]
) -> None:
    with pytest.raises(SystemExit, match="2"):
        main(["quota", *words, "--members", "a=127.0.0.1:1"])
    assert why in capsys.readouterr().err
