"""Runs the blocks of the pages on security, teams and exports from their text, and checks what they are for."""

import asyncio
import os
import re
import runpy
import shlex
import shutil
import signal
import socket
import ssl
import subprocess
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

import copycat
from copycat.cli.main import main
from copycat.collections import DistributedMap
from copycat.coordination import DistributedLock, DistributedLocks
from copycat.errors import OverloadedError, PermissionDeniedError, UnknownResourceError
from copycat.portable import export_state, import_state
from copycat.resource import Resource
from copycat.retry_locks import ENTRY_LOCKS_PATH, entry_lock_id
from copycat.testing.processes import free_ports
from tests.support.command_line import finish, first_line, start
from tests.support.repository import ROOT
from tests.support.rivals import as_rival

pytestmark = pytest.mark.long

SECURITY = "topics/security"
SECURE = "how-to/secure-a-cluster"
TEAMS = "how-to/share-a-cluster-among-teams"
ADDRESSES = "10.0.0.1:5001,10.0.0.2:5001,10.0.0.3:5001"


def text_of(page):
    return (ROOT / "docs" / f"{page}.md").read_text("utf-8")


def block(page, containing):
    (found,) = [each for each in re.findall(r"^```\w*\n(.*?)^```", text_of(page), re.M | re.S) if containing in each]
    return found


def commands(text):
    """Return the arguments of each `copycat` command in a block. The hosts of the page become this host."""
    lines = [
        shlex.split(line.removeprefix("$ "), comments=True) for line in text.splitlines() if "copycat " in line[:10]
    ]
    return [[re.sub(r"10\.0\.0\.\d", "127.0.0.1", word) for word in words[1:]] for words in lines]


async def type_block(text, monkeypatch, address):
    for each in text.splitlines()[0].replace(ADDRESSES, address).removeprefix("export ").split():
        monkeypatch.setenv(*each.split("=", 1))
    for words in commands(text):
        assert await asyncio.to_thread(main, words) == 0, words


async def run_python(text, **names):
    body = "".join(f"    {line}\n" for line in text.splitlines())
    exec(f"async def fragment():\n{body}", names)
    await names["fragment"]()


@pytest.fixture
def member(tmp_path, monkeypatch):
    """Return a function that runs one member with TLS, and yields its address and a client of the user admin."""
    monkeypatch.chdir(tmp_path)
    assert main(["certificates", "--members", "a", "--users", "orders,other", "--directory", "."]) == 0
    address = f"127.0.0.1:{free_ports(1)[0]}"

    @asynccontextmanager
    async def running():
        async with (
            copycat.open("data", id="a", members=f"a={address}", tls="a.pem"),
            copycat.open(f"copycat://{address}", tls="admin.pem") as admin,
        ):
            yield address, admin

    return running


@pytest.mark.parametrize("language", ["shell", "python"])
async def test_only_the_granted_user_reaches_its_path_also_after_a_restart(member, monkeypatch, language):
    async with member() as (address, admin):
        for path in ("orders/carts", "orders2"):
            await admin.create(path, DistributedMap)
        if language == "shell":
            await type_block(block(SECURITY, "copycat access on"), monkeypatch, address)
        else:
            await run_python(block(SECURITY, "set_mode"), cc=admin)

    async with (
        member(),
        copycat.open(f"copycat://{address}", tls="orders.pem") as orders,
        copycat.open(f"copycat://{address}", tls="other.pem") as other,
    ):
        carts = await orders.get("orders/carts", DistributedMap)
        await carts.put("k", 1)
        assert await carts.get("k") == 1
        if language == "shell":
            async with await orders.create("orders/lock", DistributedLock):
                pass
        for cc, path in ((orders, "orders2"), (other, "orders/carts")):
            with pytest.raises((UnknownResourceError, PermissionDeniedError)):
                await cc.get(path, DistributedMap)


@pytest.mark.parametrize("namespace", ["", "orders"])
async def test_team_has_the_rights_with_which_conflicting_transactions_take_turns(member, monkeypatch, namespace):
    text = block(TEAMS, "copycat quota set")
    if namespace:
        text = re.sub(r".*unless the namespace is orders\n", "", text)
    async with member() as (address, admin):
        await type_block(text, monkeypatch, address)
        await admin.access.set_mode("on")
        async with copycat.open(f"copycat://{address}/{namespace}", tls="orders.pem") as cc:
            stock = await cc.create("stock" if namespace else "orders/stock", DistributedMap)
            rival = await admin.get("orders/stock", DistributedMap)
            attempts = []

            async def sell(t):
                attempts.append(await t.use(stock).get("apples"))
                if len(attempts) < 4:
                    await as_rival(rival.put, "apples", len(attempts))
                else:
                    locks = await admin.get(f"{namespace}/{ENTRY_LOCKS_PATH}".lstrip("/"), DistributedLocks[int])
                    assert await locks.is_locked(entry_lock_id(stock._target, stock._encode_key("apples")))
                t.use(stock).put("apples", 0)

            await cc.transaction(sell)

        assert attempts == [None, 1, 2, 3]
        assert (await admin.access.log()).refusals == []


@pytest.mark.parametrize("language", ["shell", "python"])
async def test_quota_stops_one_team_and_not_the_others_also_after_a_restart(member, monkeypatch, language):
    async with member() as (address, admin):
        if language == "shell":
            await type_block(block(TEAMS, "copycat quota set").replace("100000", "3"), monkeypatch, address)
            assert {(each.user, each.path) for each in await admin.access.quotas()} == {(None, "orders"), ("", None)}
        else:
            await run_python(block(TEAMS, "set_quota").replace("100_000", "3"), cc=admin)

    async with (
        member(),
        copycat.open(f"copycat://{address}/orders", tls="orders.pem") as orders,
        copycat.open(f"copycat://{address}/other", tls="other.pem") as other,
    ):
        limited, free = [await cc.create("carts", DistributedMap) for cc in (orders, other)]
        for key in range(3):
            await limited.put(key, 1)
        with pytest.raises(OverloadedError):
            await limited.put(3, 1)
        for key in range(5):
            await free.put(key, 1)


async def test_own_resource_is_imported_with_its_balances_even_if_the_import_is_repeated(tmp_path):
    bank = runpy.run_path(str(ROOT / "examples" / "custom_resource.py"))["Bank"]
    names = {"Resource": Resource, "Bank": bank}
    exec(block("how-to/export-and-import", "import_state"), names)
    balances = {"ann": 41, "bob": 0, "cid": 7}
    async with copycat.open(resources=[bank]) as cc:
        accounts = await cc.create("bank", bank)
        await asyncio.gather(*map(accounts.deposit, balances, balances.values()))
        await export_state(cc, tmp_path / "export")

    async with copycat.open(resources=[bank]) as cc:
        for replace in (False, True):
            await import_state(cc, tmp_path / "export", resources=[names["Accounts"]], replace=replace)
            accounts = await cc.get("bank", bank)
            assert {name: await accounts.balance(name) for name in balances} == balances


def curl(url, certificate, authority):
    """Return whether curl, which checks the host name, gets a successful response."""
    tls = ["--cert", certificate, "--cacert", authority]
    return subprocess.run(["curl", "-q", "-sf", "--noproxy", "*", *tls, url], capture_output=True).returncode == 0


@pytest.mark.posix
@pytest.mark.process
@pytest.mark.skipif(shutil.which("curl") is None, reason="needs curl")
def test_curl_reaches_a_replaced_member_throughout_a_renewal_and_a_change_of_the_ca(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for words in commands(block(SECURE, "goes to")) + commands(block(SECURE, "--users patroni")):
        assert main(words) == 0
    for name in ("a.pem", "orders.pem", "ca.crt"):
        shutil.copy(f"certificates/{name}", name)
    port, metrics, etcd = free_ports(3)
    urls = [f"https://127.0.0.1:{metrics}/metrics", f"https://127.0.0.1:{etcd}/version"]

    def shown_certificates():
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
        context.load_cert_chain("orders.pem")
        found = set()
        for each in (port, metrics, etcd):
            with context.wrap_socket(socket.create_connection(("127.0.0.1", each))) as link:
                found.add(link.getpeercert(binary_form=True))
        return found

    def reload():
        os.kill(server.pid, signal.SIGHUP)
        next(line for line in server.stderr if "SIGHUP reloads" in line)
        own = re.search("-----BEGIN CERTIFICATE.*?END CERTIFICATE-----", Path("a.pem").read_text(), re.S)[0]
        assert shown_certificates() == {ssl.PEM_cert_to_DER_cert(own)}

    def assert_reachable():
        assert [curl(url, "orders.pem", "ca.crt") for url in urls] == [True, True]

    flags = [
        "--metrics",
        f"127.0.0.1:{metrics}",
        "--etcd",
        f"127.0.0.1:{etcd}",
        "--etcd-tls",
        "a.pem",
        "--log-level",
        "info",
    ]
    server = start("server", "--id", "a.2", "--members", f"a.2=127.0.0.1:{port}", "--memory", "--tls", "a.pem", *flags)
    try:
        assert first_line(server).startswith("a.2 serves")
        assert [curl(url, "certificates/patroni.pem", "ca.crt") for url in urls] == [True, True]

        assert main(shlex.split(re.search(r"`copycat (certificates [^`]*--renew)`", text_of(SECURE))[1])) == 0
        shutil.copy("certificates/a.pem", "a.pem")
        reload()
        assert_reachable()

        (words,) = commands(block(SECURE, "--directory new"))
        assert main([re.sub("^a=", "a.2=", each) for each in words]) == 0  # the id that `copycat status` shows
        steps = re.findall(r"^\d\. .*`(.*a\.pem)`$", text_of(SECURE), re.M)
        assert len(steps) == 3
        for step in steps:
            subprocess.run(step.replace("new/a.pem", "new/a.2.pem"), shell=True, check=True)
            reload()
            assert_reachable()  # the client is one step behind
            for name in ("orders.pem", "ca.crt"):
                subprocess.run(step.replace("a.pem", name), shell=True, check=True)
            assert_reachable()
        assert [curl(url, "certificates/orders.pem", "ca.crt") for url in urls] == [False, False]
    finally:
        finish(server)
