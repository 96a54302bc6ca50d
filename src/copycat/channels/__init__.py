"""A channel layer for Django Channels.

CHANNEL_LAYERS = {"default": {"BACKEND": "copycat.channels.Layer", "CONFIG": {"location": "/srv/shop/data"}}}
"""

import logging
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from math import inf
from os import PathLike
from typing import Any

import channels
from channels.exceptions import ChannelFull, MessageTooLarge
from channels.layers import BaseChannelLayer

from copycat.channels.inboxes import Message
from copycat.channels.router import QUEUE_PATH_PREFIX, Router, owning_process_id, retry_until_available
from copycat.errors import ClosedError, ConnectError, CopycatError, OverloadedError, QueueFullError, TooLargeError
from copycat.plugins import DEFAULT_SOCKET_TIMEOUT, FrameworkLocation, Location, check_framework, is_switching, key_text
from copycat.util.threads import start_application_thread, to_thread
from copycat.util.waiting import Backoff

__all__ = ["Layer"]

check_framework(channels, "4.2.1")

_log = logging.getLogger(__name__)


class Layer(BaseChannelLayer):
    """A channel layer that is backed by a Copycat directory or cluster.

    Args:
        location: A directory, or the URL of servers.
        open: Additional arguments for `copycat.open`.
        expiry: The seconds after which an unread message is removed.
        capacity: The maximum number of unread messages in a channel.
        channel_capacity: Overrides `capacity` for the channels whose names match a pattern.
        group_expiry: The seconds after its last `group_add` at which a named channel leaves the group. A socket's
            channel leaves its groups only after it has had no consumer and no `group_add` for this long. None means
            never.
        socket_timeout: The seconds that calls wait for an unreachable cluster. `receive` waits without a limit.
            Unless it is given, calls wait up to 10 seconds for a takeover of the directory.
    """

    extensions = ["groups", "flush"]  # noqa: RUF012  # Channels specifies a list

    def __init__(
        self,
        location: str | PathLike[str],
        *,
        open: Mapping[str, Any] | None = None,
        expiry: float = 60,
        capacity: int = 100,
        channel_capacity: Mapping[Any, int] | None = None,
        group_expiry: float | None = 86400,
        socket_timeout: float = DEFAULT_SOCKET_TIMEOUT,
    ) -> None:
        super().__init__(expiry=expiry, capacity=capacity)
        self.channel_capacity = self.compile_capacities(channel_capacity or {})
        self.group_expiry = inf if group_expiry is None else group_expiry
        self.socket_timeout = socket_timeout
        self._location = FrameworkLocation(
            location, open, setting='"location" in CHANNEL_LAYERS', patience=socket_timeout
        )
        self._router: Router | None = None

    async def _get_router(self) -> Router:
        """Return this process's router. The first call opens the location in a thread, because opening blocks."""
        if self._router is None or self._router.is_unusable:
            self._router = await to_thread(lambda: self._location.once(self._create_router))
        return self._router

    def _create_router(self, location: Location) -> Router:
        return Router(location, self, self._router)

    def _on_cluster_replaced(self) -> None:
        start_application_thread(self._reconnect_sockets, "copycat-channels")

    def _reconnect_sockets(self) -> None:
        """Create the router for a new cluster. Sockets that only wait for messages would never cause that."""
        backoff = Backoff(0.05, 1.0)
        while True:
            try:
                self._router = self._location.once(self._create_router)
                return
            except CopycatError as error:
                self._location.tell("the channel layer is waiting for the cluster", error)
            backoff.sleep_blocking()

    def _validate_channel_name(self, channel: str) -> str:
        self.require_valid_channel_name(channel)
        return key_text(channel)

    def _validate_group_name(self, group: str) -> str:
        self.require_valid_group_name(group)
        return key_text(group)

    # -- channels ------------------------------------------------------------------------------------------------------

    async def new_channel(self, prefix: str = "specific") -> str:
        """Return the name of a new channel, on which only this process can receive."""
        return (await self._get_router()).new_channel(prefix)

    async def send(self, channel: str, message: Message) -> None:
        """Send a message to one channel.

        Raises:
            ChannelFull: If the channel is full, or the cluster is out of space.
            MessageTooLarge: If the message goes to another process or a queue, and is larger than 1 MiB.
        """
        _check_message(message)
        channel = self._validate_channel_name(channel)
        router = await self._get_router()
        owner = owning_process_id(channel)
        with _translate_errors(channel):
            if owner is None:
                await router.send_to_queue(channel, router.normalize_message(message))
            elif owner != router.id:
                await router.loop.reach(
                    router.topic.publish, ["send", channel, router.normalize_message(message)], key=owner
                )
            elif not router.send_to_socket(channel, message):
                raise ChannelFull(channel)

    async def receive(self, channel: str) -> Message:
        """Wait for the next message on a channel, even through an outage. Cancelling the call loses no message."""
        channel = self._validate_channel_name(channel)
        owner = owning_process_id(channel)
        if owner is None:
            return await retry_until_available(self._location, partial(self._receive_from_queue, channel))
        router = await self._get_router()
        if owner != router.id:
            raise AssertionError(
                f"{channel!r} belongs to another process: only the process that created it can receive"
            )
        return await router.receive(channel)

    async def _receive_from_queue(self, channel: str) -> Message:
        router = await self._get_router()
        try:
            return await router.receive_from_queue(channel)
        except ClosedError as error:
            if is_switching(self._location, router.loop):
                raise ConnectError("another cluster has replaced the servers") from error
            raise

    async def flush(self) -> None:
        """Remove the messages and groups of all processes."""
        router = await self._get_router()
        for path in await router.loop.reach(
            router.loop.copycat.paths, QUEUE_PATH_PREFIX, timeout=self._location.seconds
        ):
            await router.call_with_queue(
                path.removeprefix(QUEUE_PATH_PREFIX), lambda queue: router.loop.reach(queue.clear)
            )
        # This step comes last, because it writes, and may need the space that clearing the queues has freed.
        await router.loop.reach(router.flush)

    async def close(self) -> None:
        """Do nothing: all plug-ins of a process share one connection, which closes when the process exits.

        Programs that were written for other layers call this, or `close_pools`, and may use the layer afterwards.
        """

    close_pools = close

    # -- groups --------------------------------------------------------------------------------------------------------

    async def group_add(self, group: str, channel: str) -> None:
        """Add a channel to a group.

        A socket's channel stays in the group while its consumer runs. A named channel stays for `group_expiry` seconds.
        """
        await self._change_group_membership("add", group, channel)

    async def group_discard(self, group: str, channel: str) -> None:
        """Remove a channel from a group, if it is a member."""
        await self._change_group_membership("discard", group, channel)

    async def _change_group_membership(self, action: str, group: str, channel: str) -> None:
        group = self._validate_group_name(group)
        channel = self._validate_channel_name(channel)
        router = await self._get_router()
        await router.loop.reach(router.change_group_membership, action, group, channel)

    async def group_send(self, group: str, message: Mapping[str, Any]) -> None:
        """Send a message to every channel of a group. Channels that are full are skipped.

        Raises:
            ChannelFull: If the cluster is out of space.
            MessageTooLarge: If the message is larger than 1 MiB.
        """
        group = self._validate_group_name(group)
        _check_message(message)
        router = await self._get_router()
        message = router.normalize_message(message)
        with _translate_errors(group):
            for channel in await router.loop.reach(router.broadcast, group, message):
                try:
                    await router.send_to_queue(channel, message)
                except QueueFullError:
                    _log.info("channel %s is full, so its copy of a message to group %s was dropped", channel, group)


def _check_message(message: object) -> None:
    """Raise AssertionError for a reserved key. As in the pub/sub layer of Redis, a message need not be a dict."""
    if isinstance(message, Mapping) and "__asgi_channel__" in message:
        raise AssertionError("Channels reserves the key '__asgi_channel__': remove it from the message")


@contextmanager
def _translate_errors(name: str) -> Iterator[None]:
    """Translate Copycat's overload and size errors into `ChannelFull` and `MessageTooLarge`."""
    try:
        yield
    except OverloadedError as error:
        raise ChannelFull(f"{name}: {error}") from error
    except TooLargeError as error:
        raise MessageTooLarge(f"{name}: {error}") from error
