"""`manage.py serve_participant`."""

import asyncio

from django.core.management.base import BaseCommand, CommandError

from trypact._participant.grpc.server import stop_signal
from trypact.django._service import service
from trypact.errors import TrypactError


class Command(BaseCommand):
    help = "Serves the participants in the TRYPACT setting without a web server, until SIGTERM."

    def handle(self, *args: object, **options: object) -> None:
        """Serve, even if `SERVE` is False, because that key concerns only web workers."""
        if not service().participants:
            raise CommandError("TRYPACT['PARTICIPANTS'] must list at least one dotted path")
        try:
            asyncio.run(self._serve())
        except TrypactError as error:
            raise CommandError(str(error)) from error

    async def _serve(self) -> None:
        stop = stop_signal()
        async with service().serving() as servers:
            for participant, server in zip(service().participants, servers, strict=True):
                self.stdout.write(f"{participant.name} is served at {server.endpoint}")
            self.stdout.flush()
            await stop.wait()
