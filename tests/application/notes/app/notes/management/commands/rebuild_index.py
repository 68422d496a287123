import signal

from django.core.management.base import BaseCommand

from notes.models import Note


class Command(BaseCommand):
    help = "Stand in for a long command. It runs until it is stopped."

    def handle(self, *args, **options):
        signal.signal(signal.SIGTERM, signal.default_int_handler)
        self.stdout.write(f"indexing {Note.objects.count()} notes")
        signal.pause()
