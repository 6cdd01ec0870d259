package trypact.spring;

import static jakarta.persistence.LockModeType.PESSIMISTIC_WRITE;
import static org.junit.jupiter.api.Assertions.assertEquals;

import jakarta.persistence.CascadeType;
import jakarta.persistence.CollectionTable;
import jakarta.persistence.Column;
import jakarta.persistence.ElementCollection;
import jakarta.persistence.Embeddable;
import jakarta.persistence.Embedded;
import jakarta.persistence.Entity;
import jakarta.persistence.FetchType;
import jakarta.persistence.Id;
import jakarta.persistence.JoinColumn;
import jakarta.persistence.JoinTable;
import jakarta.persistence.ManyToMany;
import jakarta.persistence.ManyToOne;
import jakarta.persistence.MapKeyColumn;
import jakarta.persistence.MapKeyJoinColumn;
import jakarta.persistence.OneToMany;
import jakarta.persistence.OrderColumn;
import java.sql.Connection;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.Collection;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.function.Consumer;
import java.util.stream.Collectors;
import java.util.stream.IntStream;
import java.util.stream.Stream;
import org.hibernate.Hibernate;
import org.hibernate.annotations.AnyDiscriminatorValue;
import org.hibernate.annotations.AnyKeyJavaClass;
import org.hibernate.annotations.Fetch;
import org.hibernate.annotations.FetchMode;
import org.hibernate.annotations.ManyToAny;
import org.hibernate.engine.spi.EntityEntry;
import org.hibernate.engine.spi.SessionImplementor;
import org.junit.jupiter.api.BeforeEach;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.condition.EnabledIfEnvironmentVariable;
import org.junit.jupiter.params.ParameterizedClass;
import org.junit.jupiter.params.provider.MethodSource;
import org.springframework.jdbc.core.JdbcTemplate;
import trypact.participant.Database;

/** A handler loses no update of a collection, which Hibernate writes without an entity's event. */
@EnabledIfEnvironmentVariable(named = Database.VARIABLE, matches = ".+")
@ParameterizedClass
@MethodSource("setups")
class StaleCollectionsTest extends EntityHandlers {
  @Entity(name = "team")
  static class Team {
    @Id int id;

    @ElementCollection
    @CollectionTable(name = "team_bag")
    List<Integer> bag;

    @ElementCollection
    @CollectionTable(name = "team_numbers")
    Set<Integer> numbers;

    @ElementCollection
    @CollectionTable(name = "team_ranking")
    @OrderColumn
    List<Integer> ranking;

    @ElementCollection
    @CollectionTable(name = "team_goals")
    @OrderColumn
    @Fetch(FetchMode.SELECT)
    int[] goals;

    @ElementCollection
    @CollectionTable(name = "team_awards")
    List<Award> awards;

    @Embedded Office office;

    @ElementCollection
    @CollectionTable(name = "team_shirts")
    @MapKeyColumn(name = "size")
    Map<String, Integer> shirts;

    @ElementCollection
    @CollectionTable(name = "team_wages")
    @MapKeyJoinColumn(name = "player_id")
    Map<Player, Integer> wages;

    @ManyToMany
    @JoinTable(name = "team_players")
    List<Player> players;

    @OneToMany
    @JoinTable(name = "team_reserves")
    Set<Player> reserves;

    @OneToMany(cascade = CascadeType.ALL)
    @JoinColumn(name = "scout_id")
    List<Player> scouted;

    @OneToMany(mappedBy = "team", cascade = CascadeType.ALL, orphanRemoval = true)
    @OrderColumn(name = "place")
    List<Player> lineup;

    @ManyToAny(fetch = FetchType.LAZY)
    @AnyKeyJavaClass(Integer.class)
    @AnyDiscriminatorValue(discriminator = "player", entity = Player.class)
    @Column(name = "fan_type")
    @JoinTable(name = "team_fans", inverseJoinColumns = @JoinColumn(name = "fan_id"))
    List<Object> fans;
  }

  /** This class deliberately has no {@code equals}. */
  @Embeddable
  static class Award {
    Integer season;

    @ManyToOne(fetch = FetchType.LAZY)
    Player winner;
  }

  @Embeddable
  static class Office {
    @ElementCollection
    @CollectionTable(name = "team_phones")
    List<Integer> phones;
  }

  @Entity(name = "player")
  static class Player {
    @Id int id;

    @ManyToOne(fetch = FetchType.LAZY)
    Team team;

    @Column(name = "scout_id", insertable = false, updatable = false)
    Integer scout;
  }

  @Entity(name = "league")
  static class League {
    @Id int id;

    @ElementCollection(fetch = FetchType.EAGER)
    @CollectionTable(name = "league_rounds")
    List<Integer> rounds;
  }

  /** A change that depends on the earlier members, and the number of its runs when it is alone. */
  private record Case(String name, Consumer<Team> change, int runs) {
    Case(String name, Consumer<Team> change) {
      this(name, change, 1);
    }
  }

  private static final List<String> TABLES =
      Stream.of(
              "bag numbers ranking goals awards phones shirts wages players reserves fans"
                  .split(" "))
          .map(name -> "team_" + name)
          .toList();

  private final AtomicInteger newIds = new AtomicInteger(50);

  StaleCollectionsTest(Setup setup) {
    super(setup);
  }

  static Stream<Setup> setups() {
    return Database.all().stream()
        .map(database -> setUp(database, Team.class, Player.class, League.class));
  }

  @BeforeEach
  void insertRows() throws Exception {
    try (Connection connection = setup.pool().getConnection()) {
      for (String table : TABLES) {
        Database.query(connection, "DELETE FROM " + table);
      }
      for (String table : List.of("league_rounds", "league", "player", "team")) {
        Database.query(connection, "DELETE FROM " + table);
      }
      Database.query(connection, "INSERT INTO league (id) VALUES (1)");
      Database.query(connection, "INSERT INTO team (id) VALUES " + keys());
      Database.query(connection, "INSERT INTO player (id) VALUES " + keys());
    }
  }

  private static String keys() {
    return IntStream.rangeClosed(1, 30)
        .mapToObj("(%d)"::formatted)
        .collect(Collectors.joining(", "));
  }

  private Team team() {
    return entities.find(Team.class, 1);
  }

  /** Returns another player for each size of a collection. */
  private Player next(Collection<?> members) {
    return entities.getReference(Player.class, members.size() + 1);
  }

  private static void count(Collection<Integer> members) {
    members.add(members.size());
  }

  private Player newPlayer(Team team) {
    var player = new Player();
    player.id = newIds.incrementAndGet();
    player.team = team;
    return player;
  }

  private List<Case> cases() {
    return List.of(
        new Case("bag", team -> count(team.bag)),
        new Case("set", team -> count(team.numbers)),
        new Case("order column", team -> team.ranking.addFirst(team.ranking.size())),
        new Case("array", team -> team.goals = Arrays.copyOf(team.goals, team.goals.length + 1)),
        new Case("in an embeddable", team -> count(team.office.phones)),
        new Case("map", team -> team.shirts.merge("M", 1, Integer::sum)),
        new Case("entity as a key", team -> team.wages.put(next(team.wages.keySet()), 1)),
        new Case("many-to-many", team -> team.players.add(next(team.players))),
        new Case("join table", team -> team.reserves.add(next(team.reserves))),
        new Case("join column", team -> team.scouted.add(next(team.scouted))),
        new Case("new member", team -> team.scouted.add(newPlayer(null))),
        new Case("inverse", team -> team.lineup.add(team.lineup.size(), newPlayer(team))),
        new Case("replaced", team -> count(team.bag = new ArrayList<>(team.bag))),
        new Case(
            "many-to-any",
            team -> team.fans.add(entities.find(Player.class, team.fans.size() + 1)),
            2),
        new Case(
            "embeddables",
            team -> {
              var award = new Award();
              award.season = team.awards.size();
              award.winner = award.season == 0 ? null : next(team.awards);
              team.awards.add(award);
            }),
        new Case(
            "merge",
            team -> {
              count(team.bag);
              entities.clear();
              entities.merge(team);
            }));
  }

  /** Commits a change of the team in another session, during the handler's first run. */
  private void interfere(Consumer<Team> change) {
    if (runs.get() == 1) {
      CompletableFuture.runAsync(() -> transactional(() -> change.accept(team()))).join();
    }
  }

  /** Returns the sorted rows of all collections, without the ids of new players. */
  private List<String> dump() {
    String players = "(SELECT least(id, 50), team_id, place, scout_id FROM player) AS p";
    var jdbc = new JdbcTemplate(setup.pool());
    return Stream.concat(TABLES.stream(), Stream.of(players))
        .flatMap(
            table -> jdbc.queryForList("SELECT * FROM " + table).stream().map(row -> table + row))
        .sorted()
        .toList();
  }

  @Test
  void changeOfEachKindOfCollectionHasTheResultOfASerialOrder() throws Exception {
    for (Case each : cases()) {
      insertRows();
      for (int n = 0; n < 4; n++) {
        assertEquals(each.runs, run(() -> each.change.accept(team())), each.name);
      }
      List<String> serial = dump();

      insertRows();
      // The first conflict finds the collection empty.
      for (int n = 0; n < 2; n++) {
        Runnable late =
            () -> {
              Team team = team();
              StaleCollections.of(entryOf(team)).forEach(Hibernate::initialize);
              interfere(each.change);
              each.change.accept(team);
            };
        assertEquals(2, run(late), each.name);
      }
      assertEquals(serial, dump(), each.name);
    }
  }

  private EntityEntry entryOf(Team team) {
    return entities.unwrap(SessionImplementor.class).getPersistenceContextInternal().getEntry(team);
  }

  @Test
  void removalPaysEachMemberOutOnce() throws Exception {
    List<Consumer<Team>> removals =
        List.of(team -> team.bag.clear(), team -> team.bag = null, entities::remove);
    for (Consumer<Team> removal : removals) {
      database.query("INSERT INTO team_bag (team_id, bag) VALUES (1, 7)");
      var paid = new AtomicInteger();
      Runnable handler =
          () -> {
            paid.set(team().bag.size());
            removal.accept(
                interfering("INSERT INTO team_bag (team_id, bag) VALUES (1, 8)", team()));
          };
      check(2, "SELECT count(*) FROM team_bag", "0", handler);
      assertEquals(2, paid.get());
    }
  }

  @Test
  void memberThatAnotherOwnerHasTakenIsNotMoved() throws Exception {
    Runnable scout =
        () -> {
          Player player = entities.find(Player.class, 1);
          if (interfering("UPDATE player SET scout_id = 2 WHERE id = 1", player).scout == null) {
            team().scouted.add(player);
          }
        };
    check(2, "SELECT scout_id FROM player WHERE id = 1", "2", scout);
  }

  @Test
  void hotCollectionLosesNoMember() throws Exception {
    runConcurrently(() -> count(team().bag));
    runConcurrently(() -> count(entities.find(Team.class, 1, PESSIMISTIC_WRITE).numbers));
    runConcurrently(() -> count(entities.find(League.class, 1, PESSIMISTIC_WRITE).rounds));
    // Hibernate appends to this list without loading it.
    runConcurrently(() -> team().lineup.add(newPlayer(team())));
    Stream.of(
            "bag) FROM team_bag",
            "numbers) FROM team_numbers",
            "rounds) FROM league_rounds",
            "place) FROM player")
        .map("SELECT count(DISTINCT "::concat)
        .forEach(query -> assertEquals("24", database.query(query), query));
  }

  @Test
  void firstMembersOfNeighbouringCollectionsCauseNoDeadlock() throws Exception {
    var ids = new AtomicInteger();
    runConcurrently(() -> count(entities.find(Team.class, ids.incrementAndGet()).bag));
    assertEquals(24, runs.get());
  }

  /** On MySQL, the earlier read begins the snapshot from which the collection is loaded. */
  @Test
  void lockAfterAnEarlierReadLosesNoMember() throws Exception {
    Runnable handler =
        () -> {
          interfering(
              "INSERT INTO team_bag (team_id, bag) VALUES (1, 0)", entities.find(League.class, 1));
          count(entities.find(Team.class, 1, PESSIMISTIC_WRITE).bag);
        };
    for (int sum : List.of(1, 1 + 3)) {
      run(handler);
      assertEquals("" + sum, database.query("SELECT sum(bag) FROM team_bag"));
    }
  }

  @Test
  void ownChangeOfACollectionNeverRepeatsAHandlerThatHoldsTheLock() throws Exception {
    Consumer<Team> change =
        team -> {
          count(team.numbers);
          sql("INSERT INTO team_numbers (team_id, numbers) VALUES (%d, 99)".formatted(team.id));
        };
    assertEquals(1, run(() -> change.accept(entities.find(Team.class, 1, PESSIMISTIC_WRITE))));
    assertEquals(2, run(() -> change.accept(entities.find(Team.class, 2))));
    assertEquals(3, run(() -> change.accept(entities.find(Team.class, 2 + runs.get()))));
  }
}
