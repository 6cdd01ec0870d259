package trypact.participant;

import static java.nio.charset.StandardCharsets.UTF_8;

import jakarta.servlet.http.HttpServlet;
import jakarta.servlet.http.HttpServletRequest;
import jakarta.servlet.http.HttpServletResponse;
import java.io.IOException;

/**
 * Serves a participant. It is a servlet instead of a controller, so that message converters and
 * controller advice can change neither the signed bytes nor the answer.
 *
 * <p>It shares the threads of the application's requests. If these wait for branches of this
 * participant, use {@link ParticipantServer} instead.
 */
public class ParticipantServlet extends HttpServlet {
  private final transient Participant participant;

  public ParticipantServlet(Participant participant) {
    this.participant = participant;
  }

  @Override
  protected void doPost(HttpServletRequest request, HttpServletResponse response)
      throws IOException {
    Participant.Response answer = participant.handle(request::getHeader, request.getInputStream());
    byte[] body = answer.body().getBytes(UTF_8);
    response.setStatus(answer.status());
    answer.headers().forEach(response::setHeader);
    response.setContentLength(body.length);
    response.getOutputStream().write(body);
  }
}
