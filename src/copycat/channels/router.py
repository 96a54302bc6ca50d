"""Routes Django Channels messages within this process and between processes.

The name of a socket's channel contains the id of its owner, which is the process that serves the socket. The owner
keeps the channel's messages and group memberships in memory. Processes communicate over one topic that is keyed by
group or by owner, so each process receives only the messages that concern it. A named channel without an owner, such as
a channel of `runworker`, is a distributed queue. Its memberships are stored in a map, of which each process keeps a
copy.

Processes of release 0.18 use the same resources during an upgrade, so paths, keys and messages must not change.
"""

import asyncio
import logging
import threading
from collections.abc import Awaitable, Callable, Mapping
from concurrent.futures import Future
from contextlib import ExitStack, suppress
from copy import deepcopy
from enum import Enum
from functools import partial
from typing import Any, Final, Protocol, TypeVar
from uuid import uuid4
from weakref import WeakSet, ref

from copycat import Listener
from copycat.channels.inboxes import (
    DECODED_BYTES_PER_ITERATION,
    RECEIVERS_WOKEN_PER_ITERATION,
    ChannelInbox,
    Envelope,
    Message,
    ReceiverWaker,
)
from copycat.collections import DistributedMap, MapChange
from copycat.coordination import DistributedQueue, DistributedTopic
from copycat.errors import LostError, PermissionDeniedError, QueueFullError, UnknownResourceError
from copycat.io.serializer import Serializer
from copycat.plugins import (
    TROUBLE,
    Location,
    ReplacementListener,
    get_generation,
    in_time,
    listen_for_replacement,
    plain_value,
    stored_ttl,
)
from copycat.util.clock import SystemClock
from copycat.util.gate import new_lock
from copycat.util.tasks import shielded
from copycat.util.threads import to_thread
from copycat.util.waiting import Backoff

_log = logging.getLogger(__name__)
_clock = SystemClock()
_default_serializer = Serializer()

T = TypeVar("T")

ChannelQueue = DistributedQueue[Any]
"""The distributed queue that stores the messages of a named channel."""
GroupChangeMap = DistributedMap[tuple[str, str, str], tuple[str, str]]

TOPIC_PATH: Final = "channels/said"
QUEUE_PATH_PREFIX: Final = "channels/queue/"
NAMED_CHANNEL_GROUPS_PATH: Final = "channels/groups"
"""The path of the map that stores the group memberships of queue-backed channels, keyed by group and channel."""
GROUP_CHANGES_PATH: Final = "channels/changes"
"""The path of the map of membership changes that the channel's owning process has not confirmed yet.

Each key is a tuple of owner, group and channel.
"""
GROUP_CHANGE_TTL_SECONDS: Final = 86400.0
"""The time after which an unconfirmed membership change expires, in case the channel's owning process has exited."""
FLUSH_TOPIC_KEY: Final = ("flush",)

CONFIRMING_PROCESS_ID_PREFIX: Final = "v"
"""The prefix of a router's id if that router acknowledges other processes' `group_add` and `group_discard`.

A router whose user lacks the rights at GROUP_CHANGES_PATH sends no acknowledgements, and has a purely hexadecimal id.
"""

DELIVERIES_PER_ITERATION: Final = 500
"""The number of deliveries after which the router yields to the event loop: about a millisecond of work."""
DELIVERY_COST_IN_ENCODED_BYTES: Final = 16
"""The cost of delivering one message, expressed as the number of bytes that can be encoded in the same time.

The router uses it to count encoding work towards `DELIVERIES_PER_ITERATION`.
"""
EXPIRY_SWEEP_SECONDS_MIN: Final = 0.05
EXPIRY_SWEEP_SECONDS_MAX: Final = 60.0


class LayerSettings(ReplacementListener, Protocol):
    """The settings that a router reads from its layer."""

    expiry: float
    group_expiry: float
    socket_timeout: float

    def get_capacity(self, channel: str) -> int:
        """Return the maximum number of unread messages in a channel."""


class LocalGroup:
    """The channels of this process that belong to one group, and the topic listener that they share."""

    def __init__(self) -> None:
        self.members: dict[str, ChannelInbox] = {}
        self.listener_future: asyncio.Future[Listener[Message]] | None = None


class Router:
    """Delivers messages to the channels of this process, and tracks their group memberships.

    Applications call from any thread, so a lock guards the inboxes. Groups change only on Copycat's event loop. One
    task on that loop handles the cluster's events in order, and yields often enough not to starve the session and other
    calls.
    """

    def __init__(self, location: Location, layer: LayerSettings, previous: "Router | None") -> None:
        self._location = location
        self._layer = layer
        self.loop = listen_for_replacement(location, layer)
        self.generation = get_generation(location)
        self._lock = new_lock()  # reentrant, because the garbage collector may finalize a `receive` at any time
        self._inboxes: dict[str, ChannelInbox] = {}
        self._consumers: WeakSet[asyncio.Task[Any]] = WeakSet()  # the tasks that have called `new_channel`
        self._waker = ReceiverWaker(self._lock)
        self._groups: dict[str, LocalGroup] = {}
        self._named_channels_by_group: dict[str, set[str]] = {}  # local copy of the map at NAMED_CHANNEL_GROUPS_PATH
        self._channels_with_open_queue: set[str] = set()
        self._event_backlog: asyncio.Queue[Callable[[], Awaitable[object]]] = asyncio.Queue()
        self._is_backlog_drained = True
        self._deliveries_since_yield = 0
        # Tokens of the changes that have been applied, but may still be in the map at GROUP_CHANGES_PATH.
        self._unconfirmed_change_tokens: set[str] = set()
        # Handles cannot be created on Copycat's event loop.
        topic = self.topic
        _ = self._named_channel_memberships
        self._membership_change_map = self._open_membership_change_map()
        self.id = (
            uuid4().hex[:12] if self._membership_change_map is None else CONFIRMING_PROCESS_ID_PREFIX + uuid4().hex[:11]
        )
        self._serializer = topic.serializer
        self._tasks = topic.session.callbacks
        if previous is not None and not previous.loop.is_inherited and previous.generation < self.generation:
            self._adopt_sockets(previous)
        self.loop.wait(self._start)

    def _adopt_sockets(self, previous: "Router") -> None:
        """Take over the channels of a replaced cluster's router, because their sockets are still open."""
        self.id = previous.id
        self._lock, self._inboxes, self._consumers, self._waker = previous.socket_state
        with self._lock:
            for channel, box in self._inboxes.items():
                for name in box.groups:
                    self._groups.setdefault(name, LocalGroup()).members[channel] = box

    @property
    def socket_state(
        self,
    ) -> "tuple[threading.RLock, dict[str, ChannelInbox], WeakSet[asyncio.Task[Any]], ReceiverWaker]":
        """The objects that a successor shares with the `receive` calls that are waiting in this router."""
        return self._lock, self._inboxes, self._consumers, self._waker

    def _open_membership_change_map(self) -> GroupChangeMap | None:
        """Return the map of unconfirmed group membership changes, or None if this user lacks permission to use it.

        A missing permission is not an error, because a worker that only receives messages may have only the right to
        read.
        """
        absent = "", "", ""
        try:
            changes = self._location.handle(GROUP_CHANGES_PATH, GroupChangeMap)
            self.loop.wait(changes.get, absent)
            self.loop.wait(changes.remove, absent)
        except (PermissionDeniedError, UnknownResourceError) as error:
            _log.warning(
                "%s: this process cannot use the map %r, so a group_add or group_discard between it and another "
                "process is not confirmed, and can be lost with a session: %s",
                self._location.setting,
                GROUP_CHANGES_PATH,
                error,
            )
            return None
        return changes

    async def _start(self) -> None:
        topic = self.topic
        groups = self._named_channel_memberships
        reload = partial(
            self._enqueue_handler, retry_until_available, self._location, self._load_named_channel_memberships
        )
        with ExitStack() as listeners:
            for handle, listen in (
                (topic, partial(topic.on_message, self._on_request, key=self.id, on_gap=self._on_missed_events)),
                (topic, partial(topic.on_message, self._on_flush, key=FLUSH_TOPIC_KEY, on_gap=_ignore_missed_events)),
                # A mirror of the map would lag. These events arrive before the result of any later `group_send`.
                (
                    groups,
                    partial(groups.on_add, self._on_named_channel_membership_change, on_gap=_ignore_missed_events),
                ),
                (groups, partial(groups.on_remove, self._on_named_channel_membership_change, on_gap=reload)),
            ):
                listeners.enter_context(await in_time(handle, listen))
            await self._load_named_channel_memberships()
            listeners.pop_all()
        for name in self._groups:  # of adopted sockets
            self._tasks.start(retry_until_available(self._location, partial(self._listen_to_group, name)))
        self._tasks.start(self._handle_backlog())
        self._tasks.start(self._remove_expired_periodically())

    @property
    def is_unusable(self) -> bool:
        """Whether the router was inherited through a fork, or its Copycat instance was closed."""
        return self.loop.is_inherited or self.loop.is_closed

    @property
    def topic(self) -> DistributedTopic[Any]:
        """The topic over which processes exchange messages."""
        return self._location.handle(TOPIC_PATH, DistributedTopic[Any])

    @property
    def _named_channel_memberships(self) -> DistributedMap[tuple[str, str], bool]:
        return self._location.handle(NAMED_CHANNEL_GROUPS_PATH, DistributedMap[tuple[str, str], bool])

    def normalize_message(self, message: Mapping[str, Any]) -> Message:
        """Return a copy of a message, converted to the types that the cluster can transport."""
        normalized: Message = _normalize(message, self._is_application_type)
        return normalized

    def _is_application_type(self, cls: type) -> bool:
        """Whether the application has registered `cls` with the serializer. Defaults like OrderedDict do not count."""
        return self._serializer.is_registered(cls) and not _default_serializer.is_registered(cls)

    # -- queues, on the application's event loops ----------------------------------------------------------------------

    async def get_queue(self, channel: str) -> ChannelQueue:
        """Return the distributed queue of a named channel. The first call uses a thread, because creation blocks."""
        find = partial(self._location.handle, f"{QUEUE_PATH_PREFIX}{channel}", ChannelQueue)
        queue: ChannelQueue = find() if channel in self._channels_with_open_queue else await to_thread(find)
        self._channels_with_open_queue.add(channel)
        return queue

    async def call_with_queue(self, channel: str, call: Callable[[ChannelQueue], Awaitable[T]]) -> T:
        """Await `call` with the queue of a channel. If the queue was deleted, create it again and retry."""
        try:
            return await call(await self.get_queue(channel))
        except UnknownResourceError:
            self._channels_with_open_queue.discard(channel)
            self._location.forget(f"{QUEUE_PATH_PREFIX}{channel}", ChannelQueue)
        return await call(await self.get_queue(channel))

    async def send_to_queue(self, channel: str, message: Message) -> None:
        """Put a message into the queue of a channel.

        Raises:
            QueueFullError: If the channel is at its capacity.
        """
        capacity = self._layer.get_capacity(channel)
        if capacity < 1:
            raise QueueFullError(f"the channel's capacity is {capacity}")
        ttl = stored_ttl(self._layer.expiry)
        await self.call_with_queue(channel, lambda queue: self.loop.reach(queue.put, message, limit=capacity, ttl=ttl))

    async def receive_from_queue(self, channel: str) -> Message:
        """Wait for the next message in the queue of a channel."""
        return await self.call_with_queue(channel, self._take_message)

    async def _take_message(self, queue: ChannelQueue) -> Message:
        taken: Future[Message] = Future()

        async def take() -> None:
            taken.set_result(await queue.get(timeout=None))

        def put_back(_: object) -> None:
            self.loop.start(queue.put, taken.result(), ttl=stored_ttl(self._layer.expiry), timeout=None)

        try:
            await self.loop.reach(take)
        except asyncio.CancelledError:
            taken.add_done_callback(put_back)  # the message may be on its way from Copycat's thread to this one
            raise
        return taken.result()

    # -- sockets, on any thread ----------------------------------------------------------------------------------------

    def new_channel(self, prefix: str) -> str:
        """Create a channel that this process owns, and return its name.

        The first channel that an asyncio task creates is taken to be the channel of that task's consumer, and stays
        alive while the task reads from it. Further channels of the same task can expire, because a long-running task
        may create any number of them, for example for replies.
        """
        channel = f"{prefix}.{self.id}!{uuid4().hex[:20]}"
        task = asyncio.current_task()
        with self._lock:
            if task is not None and task not in self._consumers:
                self._consumers.add(task)
                self._get_inbox(channel).consumer_task_ref = ref(task)
        return channel

    def _get_inbox(self, channel: str) -> ChannelInbox:
        """Return a channel's inbox after dropping its expired messages. The caller must hold the lock."""
        box = self._inboxes.get(channel)
        if box is None:
            box = ChannelInbox(self._layer.get_capacity(channel), _clock.monotonic())
            self._inboxes[channel] = box
        box.drop_expired_messages(_clock.monotonic() - self._layer.expiry)
        return box

    def send_to_socket(self, channel: str, message: Message) -> bool:
        """Send a message to a channel of this process. Return False if the channel is full.

        The message is copied rather than encoded, so it may hold objects that the cluster cannot carry.
        """
        plain = _normalize(message, lambda kind: _is_plain_enum(kind) or self._is_application_type(kind))
        # `receive` takes bytes for an encoded message.
        content = self._serializer.encode_state(plain) if isinstance(plain, bytes) else deepcopy(plain)
        return self.deliver(channel, Envelope(content, _clock.monotonic(), is_broadcast=False))

    def _encode(self, message: Message, arrived_at: float, receivers: int = 1) -> Envelope:
        """Encode a message for delivery to the channels of this process.

        Raises:
            SerializationError: If the message contains a value that cannot be serialized.
        """
        data = self._serializer.encode_state(message)
        is_broadcast = (
            receivers > RECEIVERS_WOKEN_PER_ITERATION or (receivers - 1) * len(data) > DECODED_BYTES_PER_ITERATION
        )
        return Envelope(data, arrived_at, is_broadcast)

    def deliver(self, channel: str, envelope: Envelope) -> bool:
        """Put a message into a channel of this process. Return False if the channel is full."""
        with self._lock:
            box = self._get_inbox(channel)
            if len(box.messages) >= box.capacity:
                return False
            box.messages.append(envelope)
            while box.waiters:
                box.last_used_at = max(box.last_used_at, envelope.arrived_at)  # `receive` may have started long ago
                self._waker.add(box.waiters.pop(0), envelope)
        return True

    async def receive(self, channel: str) -> Message:
        """Wait for the next message of a channel of this process."""
        content: bytes | Message = b""
        has_waited = False
        while True:
            with self._lock:
                box = self._get_inbox(channel)
                box.last_used_at = _clock.monotonic()
                box.is_being_read = True
                if box.messages and (has_waited or not box.messages[0].is_broadcast):
                    content = box.messages.popleft().content
                    break
                waiter = asyncio.get_running_loop().create_future()
                if box.messages:
                    self._waker.add(waiter, box.messages[0])
                else:
                    box.waiters.append(waiter)
            try:
                await waiter
            except BaseException:
                with self._lock, suppress(ValueError):  # `deliver` may have removed the waiter already
                    box.is_being_read = False
                    box.last_used_at = _clock.monotonic()
                    box.waiters.remove(waiter)
                raise
            has_waited = True
        message: Message = self._serializer.decode_state(content) if isinstance(content, bytes) else content
        return message

    # -- calls of the application, on Copycat's event loop -------------------------------------------------------------

    async def broadcast(self, group: str, message: Message) -> list[str]:
        """Publish a message to the socket channels of a group, in all processes.

        Returns:
            The group's named channels, which are distributed queues. The caller must send the message to each of them.
        """
        await self.topic.publish(message, key=("group", group))
        await self._wait_for_backlog()
        return sorted(self._named_channels_by_group.get(group, ()))

    async def flush(self) -> None:
        """Remove all group memberships, and the unread messages of all sockets in all processes."""
        await self._named_channel_memberships.clear()
        if self._membership_change_map is not None:
            await self._membership_change_map.clear()
        await self.topic.publish(True, key=FLUSH_TOPIC_KEY)
        await self._wait_for_backlog()

    async def _wait_for_backlog(self) -> None:
        """Wait until all events received so far are handled, so that the caller's next call cannot overtake them."""
        await asyncio.sleep(0)  # one iteration is enough for small groups, and cheaper than an event
        if self._is_backlog_drained:
            return
        reached = asyncio.Event()

        async def notify() -> None:
            reached.set()

        self._enqueue_handler(notify)
        while not reached.is_set() and self.topic.session.is_connected:  # after a gap, handlers need the cluster
            with suppress(TimeoutError):
                await asyncio.wait_for(reached.wait(), self._layer.socket_timeout)

    async def change_group_membership(self, action: str, group: str, channel: str) -> None:
        """Add a channel to a group or remove it, whichever process owns the channel. `action` is "add" or "discard"."""
        owner = owning_process_id(channel)
        if owner is None and action == "add":
            await self._named_channel_memberships.put((group, channel), True, ttl=stored_ttl(self._layer.group_expiry))
        elif owner is None:
            await self._named_channel_memberships.remove((group, channel))
        elif owner == self.id and action == "add":
            await self._join_and_listen(group, channel)
        elif owner == self.id:
            self._leave_group(group, channel)
        elif owner.startswith(CONFIRMING_PROCESS_ID_PREFIX) and self._membership_change_map is not None:
            await self._request_membership_change(self._membership_change_map, owner, action, group, channel)
        else:
            await self.topic.publish([action, group, channel], key=owner)

    async def _join_and_listen(self, group: str, channel: str) -> None:
        is_new = self._join_group(group, channel)
        try:
            await self._listen_to_group(group)
        except BaseException:
            if is_new:
                self._leave_group(group, channel)
            raise

    async def _request_membership_change(
        self, changes: GroupChangeMap, owner: str, action: str, group: str, channel: str
    ) -> None:
        """Ask the process `owner` to add its `channel` to a group, or to remove the channel from the group.

        The request is published as an event. It is also stored in the map `changes`, because an owner that has lost its
        session misses events. The owner confirms the request by removing it from that map.

        For "add", this method waits for the confirmation, because the owner receives no group messages until it has
        subscribed to them. For "discard" it does not wait, because the owner handles the event before any later
        message.
        """
        key = owner, group, channel
        token = uuid4().hex
        _, listeners = await asyncio.gather(
            changes.put(key, (action, token), ttl=GROUP_CHANGE_TTL_SECONDS),
            self.topic.publish([action, group, channel, token], key=owner),
        )
        if action == "add" and listeners:
            backoff = Backoff(0.001, 0.05)
            # Giving up is safe: the change is stored, so an owner that is paused applies it later.
            with suppress(TimeoutError, *TROUBLE):
                async with asyncio.timeout(self._layer.socket_timeout):
                    while await changes.get(key) == (action, token):
                        await backoff.pause()

    # -- memberships, on Copycat's event loop --------------------------------------------------------------------------

    def _join_group(self, name: str, channel: str) -> bool:
        """Add a local channel to the group `name`, or renew its membership. Return whether the membership is new."""
        with self._lock:
            box = self._get_inbox(channel)
            is_new = name not in box.groups
            box.last_used_at = _clock.monotonic()
            box.groups.add(name)
        self._groups.setdefault(name, LocalGroup()).members[channel] = box
        return is_new

    async def _listen_to_group(self, name: str) -> None:
        """Wait until this process is subscribed to a group's messages. Do nothing if the group has no local members."""
        group = self._groups.get(name)
        if group is None or _has_succeeded(group.listener_future):
            return
        await in_time(self.topic, self._register_group_listener, name, group)

    async def _register_group_listener(self, name: str, group: LocalGroup) -> None:
        if group.listener_future is None or group.listener_future.done():
            on_message = partial(self._on_group_message, name, group)
            group.listener_future = self.topic.on_message(on_message, key=("group", name), on_gap=_ignore_missed_events)
        await shielded(group.listener_future)  # other members wait for it, too

    def _leave_group(self, name: str, channel: str) -> None:
        group = self._groups.get(name)
        if group is None or channel not in group.members:
            return
        group.members.pop(channel).groups.remove(name)
        if not group.members:
            del self._groups[name]
            if group.listener_future is not None:
                group.listener_future.add_done_callback(_close_listener)

    async def _remove_expired_periodically(self) -> None:
        seconds = min(self._layer.expiry, self._layer.group_expiry, EXPIRY_SWEEP_SECONDS_MAX)
        while True:
            await asyncio.sleep(max(seconds, EXPIRY_SWEEP_SECONDS_MIN))
            await self._remove_expired()

    async def _remove_expired(self) -> None:
        """Remove expired messages and memberships, and the inboxes of sockets that have closed."""
        self._waker.forget_closed_loops()
        for channel in list(self._inboxes):
            now = _clock.monotonic()
            with self._lock:
                box = self._get_inbox(channel)
                box.waiters = [waiter for waiter in box.waiters if not waiter.get_loop().is_closed()]
                if box.has_consumer:
                    ended = []
                else:
                    is_over = box.has_missed_message or box.last_used_at < now - self._layer.group_expiry
                    ended = sorted(box.groups) if is_over else []
                    for name in ended:
                        self._leave_group(name, channel)
                    if not (box.groups or box.messages) and box.last_used_at < now - self._layer.expiry:
                        del self._inboxes[channel]
            if ended:
                reason = "a message expired unread" if box.has_missed_message else "group_expiry has passed"
                _log.info("channel %s has left %s: %s", channel, ", ".join(ended), reason)
            await self._yield_if_budget_spent(1 + 10 * len(ended))  # closing a listener sends a command

    # -- events, on Copycat's event loop -------------------------------------------------------------------------------

    def _enqueue_handler(self, handler: Callable[..., Awaitable[object]], *arguments: Any) -> None:
        self._is_backlog_drained = False
        self._event_backlog.put_nowait(partial(handler, *arguments))

    async def _handle_backlog(self) -> None:
        while True:
            try:
                await (await self._event_backlog.get())()
            except Exception:
                _log.exception("the channel layer could not handle an event")
            await self._yield_if_budget_spent(1)
            self._is_backlog_drained = self._event_backlog.empty()

    async def _yield_if_budget_spent(self, deliveries: int) -> None:
        """Add to the count of deliveries, and yield to the event loop when it reaches DELIVERIES_PER_ITERATION."""
        self._deliveries_since_yield += deliveries
        if self._deliveries_since_yield >= DELIVERIES_PER_ITERATION:
            self._deliveries_since_yield = 0
            await asyncio.sleep(0)

    def _on_group_message(self, name: str, group: LocalGroup, message: Message) -> None:
        self._enqueue_handler(self._fan_out, name, group, message, _clock.monotonic())

    async def _fan_out(self, name: str, group: LocalGroup, message: Message, arrived_at: float) -> None:
        if arrived_at < _clock.monotonic() - self._layer.expiry:
            return  # this bounds the backlog
        members = group.members.copy()
        envelope = self._encode(message, arrived_at, len(members))
        used_after = arrived_at - self._layer.group_expiry
        full = 0
        for channel, box in members.items():
            is_member = name in box.groups and (box.has_consumer or box.last_used_at >= used_after)
            if is_member and not self.deliver(channel, envelope):
                full += 1
            await self._yield_if_budget_spent(1)
        if full:
            _log.info("%d of %d channels are full, so they skip a message to group %s", full, len(members), name)
        await self._yield_if_budget_spent(len(envelope.content) // DELIVERY_COST_IN_ENCODED_BYTES)

    def _on_request(self, request: list[Any]) -> None:
        action, *arguments = request
        if action == "send":
            self._enqueue_handler(self._deliver_remote_message, *arguments, _clock.monotonic())
        else:
            self._enqueue_handler(self._apply_membership_change, action, *arguments)

    async def _deliver_remote_message(self, channel: str, message: Message, arrived_at: float) -> None:
        envelope = self._encode(message, arrived_at)
        if not self.deliver(channel, envelope):
            _log.info("channel %s is full, so a message from another process was dropped", channel)
        await self._yield_if_budget_spent(len(envelope.content) // DELIVERY_COST_IN_ENCODED_BYTES)

    async def _apply_membership_change(self, action: str, group: str, channel: str, token: str | None = None) -> None:
        """Apply a group membership change that another process has requested.

        A router whose id lacks CONFIRMING_PROCESS_ID_PREFIX sends no token, and expects no confirmation.
        """
        if action == "add":
            self._join_group(group, channel)
        else:
            self._leave_group(group, channel)
        if token is not None:
            self._unconfirmed_change_tokens.add(token)
        self._tasks.start(self._confirm_membership_change(action, group, channel, token))

    async def _confirm_membership_change(self, action: str, group: str, channel: str, token: str | None) -> None:
        await retry_until_available(self._location, partial(self._listen_to_group, group))
        changes = self._membership_change_map
        if token is not None and changes is not None:
            await retry_until_available(
                self._location, lambda: changes.remove((self.id, group, channel), (action, token))
            )
            self._unconfirmed_change_tokens.discard(token)

    def _on_missed_events(self) -> None:
        _log.warning(
            "%s: the sockets of this process may have missed messages, because it lost its session or fell behind. "
            "They stay in their groups",
            self._location.setting,
        )
        if self._membership_change_map is not None:
            self._enqueue_handler(self._apply_missed_membership_changes, self._membership_change_map)

    async def _apply_missed_membership_changes(self, changes: GroupChangeMap) -> None:
        """Apply the membership changes whose events were missed, before any later message is delivered."""
        applied = set(self._unconfirmed_change_tokens)
        missed = await retry_until_available(self._location, lambda: changes.items(prefix=(self.id,)))
        for (_, group, channel), (action, token) in missed:
            if token not in applied:
                await self._apply_membership_change(action, group, channel, token)
            await self._yield_if_budget_spent(1)

    def _on_named_channel_membership_change(self, change: MapChange[tuple[str, str], bool]) -> None:
        self._enqueue_handler(self._set_named_channel_membership, *change.key, change.new is not None)

    async def _set_named_channel_membership(self, group: str, channel: str, is_member: bool) -> None:
        members = self._named_channels_by_group.setdefault(group, set())
        if is_member:
            members.add(channel)
        else:
            members.discard(channel)
        if not members:
            del self._named_channels_by_group[group]

    async def _load_named_channel_memberships(self) -> None:
        members: dict[str, set[str]] = {}
        async for group, channel in self._named_channel_memberships.keys():
            members.setdefault(group, set()).add(channel)
        self._named_channels_by_group = members

    def _on_flush(self, _: object) -> None:
        self._enqueue_handler(self._clear_local_channels)

    async def _clear_local_channels(self) -> None:
        with self._lock:
            for channel, box in self._inboxes.items():
                box.messages.clear()
                for name in list(box.groups):
                    self._leave_group(name, channel)


def owning_process_id(channel: str) -> str | None:
    """Return the id of the process that owns a channel, or None for a named channel, which is backed by a queue."""
    name, mark, _ = channel.partition("!")
    return name.rpartition(".")[2] if mark else None


def _normalize(message: object, keep: Callable[[type], bool]) -> Any:
    # The list lets a message that is no dict, such as a text or a tuple, take the same path.
    plain = [plain_value(dict(message) if isinstance(message, Mapping) else message, keep)]
    _tuples_to_lists(plain)
    return plain[0]


def _is_plain_enum(cls: type) -> bool:
    """Whether `cls` is a non-empty Enum that does not also derive from str, bytes, int or float."""
    return issubclass(cls, Enum) and bool(cls.__members__) and not issubclass(cls, str | bytes | int | float)


def _tuples_to_lists(container: Any) -> None:
    """Replace the tuples within a dict or a list by lists, as Channels specifies."""
    for key, value in container.items() if type(container) is dict else enumerate(container):
        if type(value) is tuple:
            container[key] = list(value)
        if type(value) in (dict, list, tuple):
            _tuples_to_lists(container[key])


async def retry_until_available(location: Location, call: Callable[[], Awaitable[T]]) -> T:
    """Repeat `call` with backoff until the cluster is available, and return its result."""
    backoff = Backoff(0.05, 1.0)
    while True:
        try:
            return await call()
        except (*TROUBLE, LostError) as error:
            location.tell("the channel layer is waiting for the cluster", error)
        await backoff.pause()


def _has_succeeded(future: "asyncio.Future[Listener[Message]] | None") -> bool:
    return future is not None and future.done() and not future.cancelled() and future.exception() is None


def _close_listener(listening: "asyncio.Future[Listener[Message]]") -> None:
    if _has_succeeded(listening):
        listening.result().close()


def _ignore_missed_events() -> None:
    """Do nothing. This is the `on_gap` callback of listeners that need not react to missed events.

    All listeners of a resource are notified of missed events, and one other listener already handles the recovery.
    """
