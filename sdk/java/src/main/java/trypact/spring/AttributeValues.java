package trypact.spring;

import java.sql.Blob;
import java.sql.Clob;
import java.sql.SQLException;
import java.util.Objects;
import org.hibernate.type.BasicType;
import org.hibernate.type.SqlTypes;

/** Compares two values of a basic attribute, whatever their class is. */
final class AttributeValues {
  private static final int CHUNK = 1 << 20;

  /** Reads a part of a large object, whose first position is 1. */
  private interface Content {
    Object read(long position, int length) throws SQLException;
  }

  private AttributeValues() {}

  static boolean areEqual(BasicType<?> type, Object first, Object second) {
    try {
      if (first instanceof Blob one && second instanceof Blob other) {
        return one.length() == other.length()
            && haveSameContent(one::getBytes, other::getBytes, one.length());
      }
      if (first instanceof Clob one && second instanceof Clob other) {
        return one.length() == other.length()
            && haveSameContent(one::getSubString, other::getSubString, one.length());
      }
    } catch (SQLException _) {
      return false; // The handler has freed the object, or another transaction has deleted it.
    }
    // The stored forms are compared too, because a converted attribute or JSON may lack equals.
    return type.isEqual(first, second)
        || Objects.deepEquals(stored(type, first), stored(type, second));
  }

  private static boolean haveSameContent(Content first, Content second, long length)
      throws SQLException {
    for (long done = 0; done < length; done += CHUNK) {
      int count = (int) Math.min(CHUNK, length - done);
      if (!Objects.deepEquals(first.read(done + 1, count), second.read(done + 1, count))) {
        return false;
      }
    }
    return true;
  }

  @SuppressWarnings("unchecked")
  private static <T> Object stored(BasicType<T> type, Object value) {
    boolean isDocument =
        type.getValueConverter() == null
            && type.getJdbcType().getDefaultSqlTypeCode() == SqlTypes.JSON;
    return isDocument && value != null
        ? type.getJavaTypeDescriptor().toString((T) value)
        : type.convertToRelationalValue(value);
  }
}
