package observed;

import io.micrometer.observation.Observation.Context;
import io.micrometer.observation.ObservationHandler;
import org.springframework.boot.autoconfigure.condition.ConditionalOnWebApplication;
import org.springframework.web.bind.annotation.GetMapping;
import org.springframework.web.bind.annotation.RestController;

/** An observation handler that throws in the step that a test has chosen. */
@RestController
@ConditionalOnWebApplication
class BrokenHandler implements ObservationHandler<Context> {
  private volatile String brokenStep = "";
  private volatile boolean hasThrown;

  /** Returns whether the previously chosen step has thrown. */
  @GetMapping("/break")
  boolean choose(String step) {
    brokenStep = step;
    boolean result = hasThrown;
    hasThrown = false;
    return result;
  }

  private void run(String step) {
    if (step.equals(brokenStep)) {
      hasThrown = true;
      throw new NoSuchMethodError("a broken observation handler");
    }
  }

  @Override
  public boolean supportsContext(Context context) {
    boolean isOfLibrary = String.valueOf(context.getName()).startsWith("trypact");
    if (isOfLibrary) {
      run("supports");
    }
    return isOfLibrary;
  }

  @Override
  public void onStart(Context context) {
    run("start");
  }

  @Override
  public void onScopeOpened(Context context) {
    run("open");
  }

  @Override
  public void onError(Context context) {
    run("error");
  }

  @Override
  public void onScopeClosed(Context context) {
    run("close");
  }

  @Override
  public void onStop(Context context) {
    run("stop");
  }
}
