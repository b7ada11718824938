"""Runs the Python README's payment recipe as a Django view with `ATOMIC_REQUESTS`. Prints the ID of each charged payment."""

import re
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from importlib import import_module
from pathlib import Path
from typing import Any

readme, socket_directory, count = sys.argv[1:]
database = {"ENGINE": "django.db.backends.postgresql", "HOST": socket_directory, "USER": "raftlock", "NAME": "postgres"}
import_module("django.conf").settings.configure(DATABASES={"default": {**database, "ATOMIC_REQUESTS": True}})
import_module("django").setup()
db, models = import_module("django.db"), import_module("django.db.models")

fields = {"charged": models.BooleanField(default=False), "token": models.BigIntegerField(default=0)}
Payment: Any = type("Payment", (models.Model,), {**fields, "__module__": __name__, "Meta": type("Meta", (), {"app_label": "shop"})})
with db.connection.schema_editor() as schema:
    schema.create_model(Payment)
Payment.objects.bulk_create(Payment(id=number) for number in range(int(count)))

charges: list[int] = []
names = {"client": import_module("raftlock").Client(), "Payment": Payment, "charge": lambda payment, token: charges.append(payment)}
[recipe] = [code for code in re.findall(r"```python\n(.*?)```", Path(readme).read_text(), re.DOTALL) if "def pay(" in code]
exec(recipe, names)  # noqa: S102


def view(payment: int) -> None:
    names["pay"](payment)
    time.sleep(0.01)  # The rest of the view, which widens the gap between the release and the commit.


handler = import_module("django.core.handlers.base").BaseHandler()
with ThreadPoolExecutor(4) as workers:
    list(workers.map(handler.make_view_atomic(view), sorted([*range(int(count))] * 4)))
print(*charges)
