"""The command `celery copycat`.

kombu has no entry point for transports, but `celery` loads the entry points of its commands when it starts. Loading
this command imports `copycat.celery`, which registers `copycat://` for all other commands too.
"""

from typing import Any

import click
from celery.bin.base import CeleryCommand, handle_preload_options


@click.command("copycat", cls=CeleryCommand)
@click.pass_context
@handle_preload_options
def copycat(context: click.Context, **options: Any) -> None:
    """Show how many tasks wait in each queue."""
    app = context.obj.app
    with app.connection_for_read() as connection:
        if connection.transport.driver_type != "copycat":
            raise click.UsageError(f"the broker is {connection.as_uri()}: pass --broker copycat://... or --app")
        connection.ensure_connection(max_retries=0)
        for name in app.amqp.queues:
            try:
                count = connection.default_channel.queue_declare(name, passive=True).message_count
            except connection.channel_errors:  # no task was ever sent to it
                count = 0
            context.obj.echo(f"{count:>9}  {name}")
