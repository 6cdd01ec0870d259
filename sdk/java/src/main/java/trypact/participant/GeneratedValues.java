package trypact.participant;

import static java.nio.charset.StandardCharsets.UTF_8;

import com.fasterxml.jackson.databind.JsonNode;
import com.fasterxml.jackson.databind.node.ObjectNode;
import java.io.IOException;
import java.sql.Connection;
import java.sql.SQLException;
import java.util.ArrayList;
import java.util.Comparator;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.regex.Pattern;
import java.util.stream.Collectors;
import trypact.Operation;
import trypact.internal.Json;
import trypact.internal.Payloads;
import trypact.internal.jdbc.Routines;
import trypact.participant.Actions.Route;

/**
 * The values that a payload's class generates in a field initializer or a constructor.
 *
 * <p>Each operation decodes its payload again, so a Cancel would get another id or time than its
 * Try. The fence therefore keeps the Try's values. A value is generated if the payload lacks it,
 * and it differs in a second decoding or looks like a time. Two decodings can read the same second
 * or day from a clock. Such a time is only a guess, so the largest ones are left out if the rest
 * then fits into any fence.
 */
final class GeneratedValues<P> {
  // A date, a time of day, or the seconds or milliseconds since 1970. A mapper can also write a
  // date as an array.
  private static final Pattern TIME =
      Pattern.compile(
          "(?<!\\d)(20[2-9]\\d(-?[01]\\d-?[0-3]\\d|,\\d\\d?,\\d)|\\d\\d:\\d\\d:\\d\\d"
              + "|(1[7-9]|2[01])\\d{8}(\\d{3})?(?!\\d))");
  // A longer text is not taken for a generated time, because it is a document that mentions one.
  private static final int TIME_CHARS_MAX = 64;
  // The most bytes that the routine trypact_generated can store on MySQL.
  private static final int BYTES_MAX = 60 * 1024;

  /** A property of the decoded payload that an object in the JSON lacks. */
  private record Added(ObjectNode object, String name, String path, JsonNode value) {}

  private final CallRequest request;
  private final Payloads payloads;
  private final Class<P> type;
  private final boolean isExternal;
  private final P payload;
  // The payload's JSON, to which `keep` adds the values of the Try.
  private final JsonNode sent;
  private final Map<String, Added> generated;

  /** Decodes a call's payload, as {@link CallRequest#payload} does. */
  GeneratedValues(CallRequest request, Payloads payloads, Route<P> route) throws IOException {
    this.request = request;
    this.payloads = payloads;
    type = route.type();
    isExternal = route.isExternal();
    payload = request.payload(payloads, type);
    // Only a branch with several runs needs stored values, and an external handler can run again.
    boolean isOnlyCall = !isExternal && (request.is(Operation.DELIVER) || request.hasNoCancel());
    String written = isOnlyCall ? null : written(payload);
    // A sender with the same fields usually writes the same text, which saves parsing both.
    boolean mayDiffer = written != null && !request.hasPayload(written);
    sent = mayDiffer ? request.payloadAsJson() : Json.MAPPER.missingNode();
    generated = addedIn(written);
    if (!generated.isEmpty()) {
      removeConstants(addedIn(written(request.payload(payloads, type))));
    }
  }

  private void removeConstants(Map<String, Added> again) {
    List<Added> guesses = new ArrayList<>();
    for (Added second : again.values()) {
      Added first = generated.get(second.path);
      if (first != null && first.value.equals(second.value)) {
        if (looksLikeTime(first.value)) {
          guesses.add(first);
        } else {
          generated.remove(first.path);
        }
      }
    }
    guesses.sort(Comparator.comparingInt(added -> (added.path + added.value).length()));
    var all = Map.copyOf(generated);
    while (encoded().getBytes(UTF_8).length > BYTES_MAX) {
      if (guesses.isEmpty()) {
        generated.putAll(all);
        return;
      }
      List<Added> largest = guesses.subList(guesses.size() / 2, guesses.size());
      largest.forEach(added -> generated.remove(added.path));
      largest.clear();
    }
  }

  private static boolean looksLikeTime(JsonNode value) {
    for (JsonNode part : value) {
      if (looksLikeTime(part)) {
        return true;
      }
    }
    String text = value.isTextual() ? value.textValue() : value.toString();
    return text.length() <= TIME_CHARS_MAX && TIME.matcher(text).find();
  }

  private String encoded() {
    ObjectNode own = Json.MAPPER.createObjectNode();
    generated.forEach((path, added) -> own.set(path, added.value));
    return own.toString();
  }

  boolean isEmpty() {
    return generated.isEmpty();
  }

  /** Returns the payload with the values that this call has generated. */
  P payload() {
    return payload;
  }

  /** Stores the values of a Try, and returns the payload with the values of the branch's Try. */
  P keep(Connection db) throws IOException, SQLException {
    if (isEmpty()) {
      return payload;
    }
    String routine = isExternal ? "intend_generated" : "generated";
    String stored = Routines.call(db, routine, request.forRoutines(), encoded());
    return stored == null ? payload : restored(Json.MAPPER.readTree(stored));
  }

  /**
   * Decodes the payload with the Try's values. It adds only those that differ, because the others
   * may belong to an alias or a getter, and Jackson would then reject them or set them twice.
   */
  private P restored(JsonNode ofTry) throws IOException {
    P restored = payload;
    var properties =
        generated.values().stream()
            .filter(added -> ofTry.has(added.path))
            .collect(Collectors.groupingBy(Added::name));
    // Each decoding reads the clock again, so the remaining values are compared again.
    for (String name; (name = differing(properties, restored, ofTry)) != null; ) {
      List<Added> property = properties.remove(name);
      property.forEach(added -> added.object.set(added.name, ofTry.get(added.path)));
      try {
        restored = payloads.read(sent.toString(), type);
      } catch (IOException onlyGetter) {
        property.forEach(added -> added.object.remove(added.name));
      }
    }
    return restored;
  }

  /** Returns the name of a property that lacks the value of the Try, or null. */
  private String differing(Map<String, List<Added>> properties, P decoded, JsonNode ofTry)
      throws IOException {
    JsonNode read = Json.MAPPER.readTree(payloads.write(decoded));
    return properties.values().stream()
        .flatMap(List::stream)
        .filter(added -> !read.at(added.path).equals(ofTry.get(added.path)))
        .map(Added::name)
        .findAny()
        .orElse(null);
  }

  /** Returns the JSON of a payload, or null if its class can only be decoded. */
  private String written(P decoded) {
    try {
      return payloads.write(decoded);
    } catch (IOException | RuntimeException unwritable) {
      return null;
    }
  }

  private Map<String, Added> addedIn(String written) {
    var added = new HashMap<String, Added>();
    if (written != null && sent.isContainerNode()) {
      try {
        collect(sent, Json.MAPPER.readTree(written), "", added);
      } catch (IOException tooLarge) {
        // A payload past Jackson's limits for reading can be written, but keeps no generated
        // values.
      }
    }
    return added;
  }

  private static void collect(JsonNode sent, JsonNode read, String path, Map<String, Added> added) {
    if (sent instanceof ObjectNode object) {
      for (var property : read.properties()) {
        String name = property.getKey();
        JsonNode value = property.getValue();
        if (!isEmpty(object.path(name))) {
          collect(object.get(name), value, path + "/" + name, added);
        } else if (!isEmpty(value)) {
          added.put(path + "/" + name, new Added(object, name, path + "/" + name, value));
        }
      }
    } else if (sent.isArray()) {
      for (int i = 0; i < sent.size(); i++) {
        collect(sent.get(i), read.path(i), path + "/" + i, added);
      }
    }
  }

  private static boolean isEmpty(JsonNode value) {
    return value.isMissingNode() || value.isNull() || "".equals(value.textValue());
  }
}
