package trypact.participant;

import java.util.List;

/**
 * Business code that runs concurrent calls of one operation in one local transaction, so that they
 * share a request and a commit. {@link Handler#batch} turns it into the handler of an action.
 *
 * <p>If the handler returns a refusal for a Try, its transaction is rolled back, and it runs again
 * with only the accepted calls. After an exception, or a refusal in that rerun, all calls are
 * rolled back, and the coordinator sends each call alone, in a list of one. Several refused calls
 * also run again, and then alone if the handler has written for them.
 */
@FunctionalInterface
public interface BatchHandler<P> {
  /**
   * Returns one answer for each call, in any order: {@link Call#ok}, {@link Call#result} or {@link
   * Call#refuse}.
   *
   * @param calls at least one call, in a list that the handler may sort
   */
  List<? extends Call.Answer> run(List<Call<P>> calls) throws Exception;
}
