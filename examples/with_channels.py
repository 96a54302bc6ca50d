"""A chat of all who are connected, whichever worker they reached:

uvicorn --workers 4 with_channels:application
"""

from pathlib import Path
from typing import Any

from channels.generic.websocket import AsyncJsonWebsocketConsumer
from django.conf import settings

DATA = Path(__file__).resolve().parent / "data"  # in production, a fixed path that outlasts deployments

settings.configure(  # yours are in settings.py
    CHANNEL_LAYERS={"default": {"BACKEND": "copycat.channels.Layer", "CONFIG": {"location": DATA}}},
)


class Chat(AsyncJsonWebsocketConsumer):
    groups = ("chat",)

    async def receive_json(self, content: Any, **options: Any) -> None:
        await self.channel_layer.group_send("chat", {"type": "chat.said", "text": content["text"]})

    async def chat_said(self, event: dict[str, Any]) -> None:
        await self.send_json({"text": event["text"]})


application = Chat.as_asgi()
