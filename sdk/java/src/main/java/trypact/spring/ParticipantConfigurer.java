package trypact.spring;

import trypact.participant.Participant;

/**
 * Adds actions to the participant of a Spring Boot application. Declare any number of these beans;
 * all of them run once, before the participant is served.
 */
@FunctionalInterface
public interface ParticipantConfigurer {
  void configure(Participant participant);
}
