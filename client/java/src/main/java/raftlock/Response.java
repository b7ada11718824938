package raftlock;

/**
 * The body of an HTTP response, or one line of a stream. `cluster` is the server's cluster ID, or
 * empty if it sent none.
 */
record Response(int status, String cluster, String text) {
    boolean isOk() {
        return status == 200;
    }

    /** Returns the parsed body, or throws the error that the response carries. */
    Json json() throws Failure {
        var json = body();
        var error = isOk() ? json.get("error") : json;
        if (error.value() != null) {
            throw Failure.of(error);
        }
        return json;
    }

    /** The error in a response that is not OK. */
    Failure failure() {
        try {
            return Failure.of(body());
        } catch (Failure foreign) {
            return foreign;
        } catch (IllegalArgumentException malformed) {
            return Failure.silent(malformed.getMessage());
        }
    }

    private Json body() throws Failure {
        var json = text.startsWith("{") ? Json.parse(text) : new Json(null);
        if (!isFromRaftLock(json)) {
            throw Failure.silent(
                    "not a RaftLock server (HTTP " + status + "): " + Failure.PORT_HINT);
        }
        return json;
    }

    /** A RaftLock server sends its cluster ID with a success, and a code with an error. */
    private boolean isFromRaftLock(Json json) {
        if (json.value() == null) {
            return false;
        }
        if (isOk()) {
            return !cluster.isEmpty() || hasOnlyErrors(json);
        }
        return !json.text("code").isEmpty();
    }

    /**
     * Such a line is valid without a cluster ID, because a server that has not joined a cluster can
     * still reject Batch operations.
     */
    private static boolean hasOnlyErrors(Json line) {
        var results = line.get("results").items();
        return !results.isEmpty()
                && results.stream().allMatch(result -> result.get("error").value() != null);
    }
}
