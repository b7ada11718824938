"""A process that runs a payment recipe.

Each line of its stdin is `NUMBER ID`, which pays a payment, or `NUMBER sweep`. Commands run concurrently, and each prints
`NUMBER RESULT`. A result is the payment's state, `swept`, `busy`, `no such payment`, `too old` or `error: …`.

Its environment has RAFTLOCK_ENDPOINTS, libpq's variables, PROVIDER (a URL), TTL (in seconds) and POOL (the number of connections).
Two variables make a user's mistakes, where the types allow them. With IN_TRANSACTION, the recipe is called inside a transaction. With
RAW_RESPONSE, `charge` returns the provider's response instead of a boolean.
"""

import os
from concurrent.futures import Future
from subprocess import PIPE, Popen
from threading import Thread

from raftlock_harness import WAIT_SECONDS, environment, until
from recipes import Command
from steps import Steps


class Worker:
    def __init__(self, command: Command, env: dict[str, str], steps: Steps) -> None:
        inherited = {name: value for name, value in environment().items() if not name.startswith("PG")}
        self.process = Popen([str(word) for word in command], env=inherited | env, stdin=PIPE, stdout=PIPE, text=True)
        self.steps = steps
        self._results: list[Future[str]] = []
        Thread(target=self._read_results, daemon=True).start()

    def _read_results(self) -> None:
        for line in self.process.stdout or ():
            number, _, result = line.strip().partition(" ")
            self._results[int(number)].set_result(result)

    def send(self, command: object) -> Future[str]:
        assert self.process.stdin
        self._results.append(Future())
        os.write(self.process.stdin.fileno(), f"{len(self._results) - 1} {command}\n".encode())
        return self._results[-1]

    def call(self, command: object) -> str:
        return self.send(command).result(WAIT_SECONDS)

    def pay_all(self, payments: list[int]) -> list[str]:
        """Pays concurrently. Retries an attempt only if its wait for the lock has timed out."""
        results = ["busy"] * len(payments)

        def attempt() -> bool:
            sent = {index: self.send(payment) for index, payment in enumerate(payments) if results[index] == "busy"}
            for index, result in sent.items():
                results[index] = result.result(WAIT_SECONDS)
            return "busy" not in results

        until("every attempt has acquired its lock", attempt)
        return results

    def park(self, payment: object, step: int) -> Future[str]:
        """Starts a payment, and holds it at the step with this index until `resume`."""
        self.steps.park_next_payment_at(step)
        result = self.send(payment)
        until(f"payment {payment} reaches step {step}", lambda: self.steps.parked.is_set() or result.done())
        assert self.steps.parked.is_set(), result.result()
        return result

    def resume(self) -> None:
        self.steps.resumed.set()

    def close(self) -> None:
        self.process.kill()
        self.process.wait()
        self.resume()
