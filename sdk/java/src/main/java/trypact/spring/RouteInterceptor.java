package trypact.spring;

import jakarta.servlet.DispatcherType;
import jakarta.servlet.http.HttpServletRequest;
import jakarta.servlet.http.HttpServletResponse;
import org.springframework.web.method.HandlerMethod;
import org.springframework.web.servlet.HandlerInterceptor;
import org.springframework.web.servlet.ModelAndView;
import org.springframework.web.servlet.function.HandlerFunction;

/**
 * Notifies the {@link JoiningFilter} that a route of Spring MVC has returned, so that a route with
 * nothing to do leaves its receipt. Spring Boot installs it.
 *
 * <p>A forward, a redirect, a view and a static file do not count, because a login page or an error
 * page responds in these ways to a request that has never reached its route.
 */
public final class RouteInterceptor implements HandlerInterceptor {
  @Override
  public void postHandle(
      HttpServletRequest request, HttpServletResponse response, Object handler, ModelAndView view) {
    DispatcherType dispatch = request.getDispatcherType();
    boolean isDirect = dispatch == DispatcherType.REQUEST || dispatch == DispatcherType.ASYNC;
    boolean isRoute = handler instanceof HandlerMethod || handler instanceof HandlerFunction;
    boolean isRedirect = response.getStatus() >= 300 && response.containsHeader("location");
    if (isDirect && isRoute && !isRedirect && view == null) {
      JoiningFilter.markRouteReturned(response);
    }
  }
}
