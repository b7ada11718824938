"""Django: a view that handles each payment in one process at a time. Set RAFTLOCK_ENDPOINTS to your servers."""

import raftlock
from django.db import transaction
from django.http import HttpRequest, HttpResponse, JsonResponse

locks = raftlock.Client()  # one per process; safe to create before gunicorn forks


# With ATOMIC_REQUESTS, the commit would come after the release.
@transaction.non_atomic_requests  # type: ignore[untyped-decorator]
def charge(request: HttpRequest, payment: int) -> HttpResponse:
    try:
        with locks.lock(f"payment:{payment}", wait=5) as guard:
            return JsonResponse({"token": guard.token})  # charge the payment here, in a transaction that checks the fencing token
    except raftlock.NotAcquired as busy:
        return JsonResponse({"busy": str(busy)}, status=409)
