package trypact;

/**
 * The handler of a Try. It returns {@link Call#ok}, {@link Call#result} or {@link Call#pending},
 * and refuses by throwing a {@link Refusal}.
 *
 * <p>The method is not void, because Java would then accept a lambda that returns false to refuse,
 * and discard its value.
 */
@FunctionalInterface
public interface TryHandler<P> {
  Call.Accepted run(Call<P> call) throws Exception;
}
