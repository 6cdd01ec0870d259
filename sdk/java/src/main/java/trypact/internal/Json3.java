package trypact.internal;

import java.sql.Timestamp;
import java.util.ArrayList;
import java.util.Set;
import java.util.TreeSet;
import java.util.stream.Stream;
import tools.jackson.core.JacksonException;
import tools.jackson.core.JsonParser;
import tools.jackson.core.JsonToken;
import tools.jackson.databind.BeanDescription;
import tools.jackson.databind.DatabindException;
import tools.jackson.databind.DeserializationConfig;
import tools.jackson.databind.DeserializationContext;
import tools.jackson.databind.DeserializationFeature;
import tools.jackson.databind.ObjectMapper;
import tools.jackson.databind.ValueDeserializer;
import tools.jackson.databind.annotation.JsonSerialize;
import tools.jackson.databind.cfg.JsonNodeFeature;
import tools.jackson.databind.deser.SettableBeanProperty;
import tools.jackson.databind.deser.ValueDeserializerModifier;
import tools.jackson.databind.deser.bean.BeanDeserializerBase;
import tools.jackson.databind.deser.std.DelegatingDeserializer;
import tools.jackson.databind.exc.InvalidDefinitionException;
import tools.jackson.databind.module.SimpleModule;
import tools.jackson.databind.util.NameTransformer;
import tools.jackson.databind.util.StdConverter;

/** The rules of {@link Json} for Jackson 3, which Spring Boot 4 uses and which shares no types. */
final class Json3 implements Payloads {
  private final ObjectMapper mapper;

  Json3(Object original) {
    mapper =
        ((ObjectMapper) original)
            .rebuild()
            .addMixIn(Timestamp.class, ExactTimestamp.class)
            .enable(DeserializationFeature.USE_BIG_DECIMAL_FOR_FLOATS)
            .enable(DeserializationFeature.FAIL_ON_NULL_FOR_PRIMITIVES)
            .disable(DeserializationFeature.ACCEPT_FLOAT_AS_INT)
            .disable(JsonNodeFeature.STRIP_TRAILING_BIGDECIMAL_ZEROES)
            .addModule(new SimpleModule("trypact").setDeserializerModifier(new Checks()))
            .build();
  }

  @Override
  public <P> P payload(String body, Class<P> type, boolean isStrict) throws Mismatch {
    try {
      var reader = mapper.readerFor(type).at("/payload");
      return (isStrict ? reader.withAttribute(UnknownField.class, this) : reader).readValue(body);
    } catch (InvalidDefinitionException error) {
      throw error; // The bug is in the class, so a retry after a deployment can succeed.
    } catch (DatabindException error) {
      throw new Mismatch(
          error.getPath().stream().map(at -> Mismatch.step(at.getIndex(), at.getPropertyName())),
          error);
    } catch (JacksonException | NumberFormatException error) {
      throw new Mismatch(Stream.empty(), error);
    }
  }

  @Override
  public String write(Object value) {
    return Payloads.withEscapedSurrogates(mapper.writeValueAsString(value));
  }

  /** Checks each timestamp before it is written. It is also the mix-in that selects this check. */
  @JsonSerialize(converter = ExactTimestamp.class)
  static final class ExactTimestamp extends StdConverter<Timestamp, Timestamp> {
    @Override
    public Timestamp convert(Timestamp timestamp) {
      return Times.requireMilliseconds(timestamp);
    }
  }

  @SuppressWarnings("serial")
  private static final class Checks extends ValueDeserializerModifier {
    @Override
    public ValueDeserializer<?> modifyDeserializer(
        DeserializationConfig config, BeanDescription.Supplier bean, ValueDeserializer<?> reader) {
      boolean isChecked =
          reader instanceof BeanDeserializerBase
              || Payloads.isNumber(bean.getBeanClass())
              || Times.isChecked(bean.getBeanClass(), reader);
      return isChecked ? new Checked(reader, false) : reader;
    }
  }

  /**
   * Rejects a number that is not finite, an altered time, and a missing primitive number. With the
   * attribute of a strict reader, it also rejects an unknown field.
   */
  private static final class Checked extends DelegatingDeserializer {
    // An unwrapped object also receives the fields of its parent, which checks them.
    private final boolean isUnwrapped;

    Checked(ValueDeserializer<?> reader, boolean isUnwrapped) {
      super(reader);
      this.isUnwrapped = isUnwrapped;
    }

    @Override
    protected ValueDeserializer<?> newDelegatingInstance(ValueDeserializer<?> reader) {
      return new Checked(reader, isUnwrapped);
    }

    @Override
    public ValueDeserializer<Object> unwrappingDeserializer(
        DeserializationContext context, NameTransformer names) {
      return new Checked(getDelegatee().unwrappingDeserializer(context, names), true);
    }

    @Override
    public Object deserialize(JsonParser parser, DeserializationContext context) {
      if (getDelegatee() instanceof BeanDeserializerBase bean
          && !bean.getValueInstantiator().canCreateUsingDelegate()
          && !parser.currentToken().isScalarValue()
          && !parser.isExpectedStartArrayToken()) {
        return completeObject(bean, parser, context);
      }
      String text = parser.hasToken(JsonToken.VALUE_STRING) ? parser.getString() : "";
      Object value = super.deserialize(parser, context);
      if (Payloads.isNumber(handledType()) && !Payloads.isFinite(value)) {
        return context.reportInputMismatch(this, "not a finite number in the range of a double");
      }
      if (Times.isAltered(value, text)) {
        return context.reportInputMismatch(this, "its type would drop a zone, a time or digits");
      }
      return Times.withLocalDay(value, text);
    }

    /** Reads an object, and checks the properties that the JSON lacks. */
    private Object completeObject(
        BeanDeserializerBase bean, JsonParser parser, DeserializationContext context) {
      Set<String> names =
          new TreeSet<>(bean.isCaseInsensitive() ? String.CASE_INSENSITIVE_ORDER : null);
      var copy = context.bufferForInputBuffering(parser);
      copy.writeStartObject();
      if (parser.isExpectedStartObjectToken()) {
        parser.nextToken();
      }
      for (; parser.hasToken(JsonToken.PROPERTY_NAME); parser.nextToken()) {
        String name = parser.currentName();
        copy.copyCurrentStructure(parser);
        if (!parser.hasToken(JsonToken.VALUE_NULL)) {
          names.add(name);
        }
      }
      copy.writeEndObject();
      Object value = super.deserialize(copy.asParserOnFirstToken(context), context);
      var absent = new ArrayList<SettableBeanProperty>();
      for (var properties = bean.properties(); properties.hasNext(); ) {
        var property = properties.next();
        boolean isPresent = names.remove(property.getName());
        for (var alias : property.findAliases(context.getConfig())) {
          isPresent |= names.remove(alias.getSimpleName());
        }
        if (!isPresent) {
          absent.add(property);
        }
      }
      for (var property : absent) {
        Class<?> type = property.getType().getRawClass();
        String member = property.getMember() == null ? "" : property.getMember().getName();
        Payloads.warnOfOtherSpelling(bean.handledType(), property.getName(), names);
        if (Payloads.isPrimitiveNumber(type) && !Payloads.hasDefault(value, member)) {
          var error = DatabindException.from(parser, "a number is missing");
          error.prependPath(bean.handledType(), property.getName());
          throw error;
        }
      }
      if (!isUnwrapped && context.getAttribute(UnknownField.class) instanceof Payloads strict) {
        String dropped = strict.droppedField(value, names);
        if (dropped != null) {
          var error = DatabindException.from(parser, "a field is unknown", new UnknownField());
          error.prependPath(bean.handledType(), dropped);
          throw error;
        }
      }
      return value;
    }
  }
}
