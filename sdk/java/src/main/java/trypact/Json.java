package trypact;

import com.fasterxml.jackson.core.JsonParser;
import com.fasterxml.jackson.databind.BeanDescription;
import com.fasterxml.jackson.databind.DeserializationConfig;
import com.fasterxml.jackson.databind.DeserializationContext;
import com.fasterxml.jackson.databind.DeserializationFeature;
import com.fasterxml.jackson.databind.JsonDeserializer;
import com.fasterxml.jackson.databind.ObjectMapper;
import com.fasterxml.jackson.databind.SerializationFeature;
import com.fasterxml.jackson.databind.cfg.JsonNodeFeature;
import com.fasterxml.jackson.databind.deser.BeanDeserializerModifier;
import com.fasterxml.jackson.databind.deser.std.DelegatingDeserializer;
import com.fasterxml.jackson.databind.json.JsonMapper;
import com.fasterxml.jackson.databind.module.SimpleModule;
import com.fasterxml.jackson.datatype.jsr310.JavaTimeModule;
import java.io.IOException;
import java.math.BigDecimal;

/** The JSON settings. Jackson's defaults would turn 5.9 cents into 5, and missing cents into 0. */
final class Json {
  static final ObjectMapper MAPPER =
      JsonMapper.builder()
          .addModule(new JavaTimeModule())
          .enable(DeserializationFeature.USE_BIG_DECIMAL_FOR_FLOATS)
          .enable(DeserializationFeature.FAIL_ON_NULL_FOR_PRIMITIVES)
          .disable(DeserializationFeature.ACCEPT_FLOAT_AS_INT)
          .disable(DeserializationFeature.FAIL_ON_UNKNOWN_PROPERTIES)
          .disable(DeserializationFeature.ADJUST_DATES_TO_CONTEXT_TIME_ZONE)
          .disable(JsonNodeFeature.STRIP_TRAILING_BIGDECIMAL_ZEROES)
          .disable(SerializationFeature.WRITE_DATES_AS_TIMESTAMPS)
          .build();

  /** Also rejects NaN, infinity, and a decimal such as 1e999999999, whose sum fills the heap. */
  static final ObjectMapper FINITE =
      MAPPER.copy().registerModule(new SimpleModule().setDeserializerModifier(new Numbers()));

  // The exponent of the smallest double.
  private static final int EXPONENT_MAX = 324;

  private Json() {}

  @SuppressWarnings("serial")
  private static final class Numbers extends BeanDeserializerModifier {
    @Override
    public JsonDeserializer<?> modifyDeserializer(
        DeserializationConfig config, BeanDescription bean, JsonDeserializer<?> reader) {
      Class<?> type = bean.getBeanClass();
      boolean isNumber =
          type == double.class || type == float.class || Number.class.isAssignableFrom(type);
      return isNumber ? new Finite(reader) : reader;
    }
  }

  @SuppressWarnings("serial")
  private static final class Finite extends DelegatingDeserializer {
    Finite(JsonDeserializer<?> reader) {
      super(reader);
    }

    @Override
    protected JsonDeserializer<?> newDelegatingInstance(JsonDeserializer<?> reader) {
      return new Finite(reader);
    }

    @Override
    public Object deserialize(JsonParser parser, DeserializationContext context)
        throws IOException {
      // Jackson reads an empty string as null.
      if (!(super.deserialize(parser, context) instanceof Number number)
          || (number instanceof BigDecimal decimal
              && Math.abs(decimal.precision() - 1L - decimal.scale()) > EXPONENT_MAX)
          || !Double.isFinite(number.doubleValue())) {
        return context.reportInputMismatch(this, "not a finite number in the range of a double");
      }
      return number;
    }
  }
}
