"""Runs the Python README's payment recipe as a Django view with `ATOMIC_REQUESTS`. Prints the ID of each charged payment."""

import re
import sys
from concurrent.futures import ThreadPoolExecutor
from importlib import import_module
from pathlib import Path
from typing import Any

import pytest

readme, socket_directory, count = sys.argv[1:]
database = {"ENGINE": "django.db.backends.postgresql", "HOST": socket_directory, "USER": "raftlock", "NAME": "postgres"}
import_module("django.conf").settings.configure(DATABASES={"default": {**database, "ATOMIC_REQUESTS": True}})
import_module("django").setup()
db, models = import_module("django.db"), import_module("django.db.models")


def model(name: str, **fields: object) -> Any:
    created = type(name, (models.Model,), {**fields, "__module__": __name__, "Meta": type("Meta", (), {"app_label": "shop"})})
    with db.connection.schema_editor() as schema:
        schema.create_model(created)
    return created


Payment = model(
    "Payment",
    cents=models.IntegerField(),
    state=models.TextField(default="open"),
    token=models.BigIntegerField(default=0),
    began=models.DateTimeField(null=True),
)
Ledger = model("Ledger", payment=models.IntegerField(), cents=models.IntegerField())
Payment.objects.bulk_create(Payment(id=number, cents=500) for number in range(int(count)))
charges: list[int] = []


def charge(cents: int, idempotency_key: str, timeout: float) -> bool:
    charges.append(int(idempotency_key.removeprefix("payment:")))
    return True


def time_out(cents: int, **options: object) -> bool:
    raise TimeoutError


def pause_until_a_successor_has_claimed(cents: int, **options: object) -> bool:
    Payment.objects.filter(id=0).update(token=models.F("token") + 1)
    return True


names = {"client": import_module("raftlock").Client(), "Payment": Payment, "Ledger": Ledger}
[recipe] = [code for code in re.findall(r"```python\n(.*?)```", Path(readme).read_text(), re.DOTALL) if "def pay(" in code]
exec(recipe, names)  # noqa: S102
handler = import_module("django.core.handlers.base").BaseHandler()
with pytest.raises(RuntimeError, match="durable"):
    handler.make_view_atomic(names["pay"])(0)
view = handler.make_view_atomic(db.transaction.non_atomic_requests(names["pay"]))

names["charge"] = time_out
with pytest.raises(TimeoutError):
    view(0)
assert Payment.objects.get(id=0).state == "charging"
names["charge"] = pause_until_a_successor_has_claimed
assert (view(0), Ledger.objects.count()) == ("charging", 0)

names["charge"] = charge
Payment.objects.create(id=-1, cents=500, state="charging", began="2020-01-01T00:00Z")
assert view(-1) == "charging"
with ThreadPoolExecutor(4) as workers:
    assert set(workers.map(view, sorted([*range(int(count))] * 4))) == {"charged"}
assert sorted(Ledger.objects.values_list("payment", flat=True)) == sorted(charges)
print(*charges)
