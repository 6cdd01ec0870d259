package trypact;

import java.util.List;

/**
 * Business code that runs concurrent calls of one operation in one local transaction, so that they
 * share a request and a commit. {@link Handler#batch} turns it into the handler of an action.
 *
 * <p>A returned refusal rolls nothing back, so write nothing for a refused call. An exception rolls
 * back all calls, and the coordinator then sends each call alone, in a list of one.
 */
@FunctionalInterface
public interface BatchHandler<P> {
  /**
   * Returns one answer of each call, in any order: {@link Call#ok}, {@link Call#result} or {@link
   * Call#refuse}.
   *
   * @param calls at least one call, in a list that the handler may sort
   */
  List<? extends Call.Answer> run(List<Call<P>> calls) throws Exception;
}
