"""Django: a view that handles each document in one process at a time. Set RAFTLOCK_ENDPOINTS to your servers."""

import raftlock
from django.db import transaction
from django.http import HttpRequest, HttpResponse, JsonResponse

locks = raftlock.Client()  # one per process; safe to create before gunicorn forks


# With ATOMIC_REQUESTS, the commit would come after the release.
@transaction.non_atomic_requests  # type: ignore[untyped-decorator]
def save(request: HttpRequest, document: int) -> HttpResponse:
    try:
        with locks.lock(f"document:{document}", wait=5) as guard:
            return JsonResponse({"token": guard.token})  # save the document here, in a transaction that checks the fencing token
    except raftlock.NotAcquired as busy:
        return JsonResponse({"busy": str(busy)}, status=409)
    except (raftlock.Unavailable, raftlock.LockLost) as error:  # after LockLost, the document may have been saved
        return JsonResponse({"error": str(error)}, status=503)
