package raftlock;

import java.util.ArrayList;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.stream.Collectors;

/**
 * A minimal JSON value, because the JDK has no JSON support. Scalars are kept as text. A missing
 * field is empty, 0 or false, as in protobuf.
 */
record Json(Object value) {
    /**
     * The nesting limit, so that a malformed response cannot overflow the stack. Real responses
     * have six levels.
     */
    private static final int DEPTH_MAX = 32;

    /** Throws IllegalArgumentException unless the text is one whole object. */
    static Json parse(String text) {
        try {
            var parser = new Parser(text);
            if (parser.value(0) instanceof Map<?, ?> object
                    && text.substring(parser.at).isBlank()) {
                return new Json(object);
            }
        } catch (IndexOutOfBoundsException cut) {
            throw new IllegalArgumentException("response contains truncated JSON");
        }
        throw new IllegalArgumentException("response is not valid JSON");
    }

    /**
     * Writes maps as objects, booleans as booleans, and everything else as strings. Protobuf's JSON
     * accepts numbers as strings.
     */
    static String write(Object value) {
        var text = new StringBuilder(256);
        write(value, text);
        return text.toString();
    }

    Json get(String field) {
        return new Json(value instanceof Map<?, ?> map ? map.get(field) : null);
    }

    String text(String field) {
        return get(field).value instanceof String text ? text : "";
    }

    long number(String field) {
        return text(field).isEmpty() ? 0 : Long.parseUnsignedLong(text(field));
    }

    boolean is(String field) {
        return text(field).equals("true");
    }

    List<Json> items() {
        return value instanceof List<?> list ? list.stream().map(Json::new).toList() : List.of();
    }

    Map<String, String> texts() {
        if (!(value instanceof Map<?, ?> map)) {
            return Map.of();
        }
        return map.keySet().stream()
                .map(Object::toString)
                .collect(Collectors.toUnmodifiableMap(key -> key, this::text));
    }

    private static void write(Object value, StringBuilder text) {
        if (value instanceof Map<?, ?> map) {
            int first = text.append('{').length();
            for (var entry : map.entrySet()) {
                if (text.length() > first) {
                    text.append(',');
                }
                quote(entry.getKey().toString(), text);
                write(entry.getValue(), text.append(':'));
            }
            text.append('}');
        } else if (value instanceof Boolean) {
            text.append(value);
        } else {
            quote(value.toString(), text);
        }
    }

    private static void quote(String string, StringBuilder text) {
        text.append('"');
        int start = 0;
        for (int at = 0; at < string.length(); at++) {
            char c = string.charAt(at);
            boolean isSpecial = c < ' ' || c == '"' || c == '\\';
            // Surrogates are escaped, because an unpaired one would become '?' in UTF-8, and so
            // name a different lock.
            if (!isSpecial && !Character.isSurrogate(c)) {
                continue;
            }
            text.append(string, start, at).append(String.format("\\u%04x", (int) c));
            start = at + 1;
        }
        text.append(start == 0 ? string : string.substring(start)).append('"');
    }

    private static final class Parser {
        private final String text;
        private int at;

        Parser(String text) {
            this.text = text;
        }

        Object value(int depth) {
            require(depth < DEPTH_MAX);
            if (take('"')) {
                return string();
            }
            if (take('[')) {
                var list = new ArrayList<Object>();
                while (!take(']')) {
                    require(list.isEmpty() || take(','));
                    list.add(value(depth + 1));
                }
                return list;
            }
            if (take('{')) {
                var map = new HashMap<String, Object>();
                while (!take('}')) {
                    require((map.isEmpty() || take(',')) && take('"'));
                    var key = string();
                    require(take(':'));
                    map.put(key, value(depth + 1));
                }
                return map;
            }
            int start = at;
            while (Character.isLetterOrDigit(text.charAt(at))
                    || "+-.".indexOf(text.charAt(at)) >= 0) {
                at++;
            }
            require(at > start);
            return text.startsWith("null", start) ? null : text.substring(start, at);
        }

        private String string() {
            int start = at;
            while (text.charAt(at) != '"' && text.charAt(at) != '\\') {
                at++;
            }
            if (text.charAt(at) == '"') {
                return text.substring(start, at++);
            }
            var string = new StringBuilder().append(text, start, at);
            for (char c = text.charAt(at++); c != '"'; c = text.charAt(at++)) {
                string.append(c == '\\' ? escaped() : c);
            }
            return string.toString();
        }

        private char escaped() {
            char c = text.charAt(at++);
            if (c != 'u') {
                return "\"\\/\b\f\n\r\t".charAt("\"\\/bfnrt".indexOf(c));
            }
            at += 4;
            return (char) Integer.parseInt(text, at - 4, at, 16);
        }

        private boolean take(char wanted) {
            while (text.charAt(at) <= ' ') {
                at++;
            }
            if (text.charAt(at) != wanted) {
                return false;
            }
            at++;
            return true;
        }

        private static void require(boolean isRight) {
            if (!isRight) {
                throw new IllegalArgumentException("response is not valid JSON");
            }
        }
    }
}
