//! Runs clients against a budget in simulated time.

use super::*;

const KIB: u64 = 1 << 10;

struct Client {
    volume: VolumeId,
    spent: u64,
    limit: u64,
}

struct Cluster {
    budget: Budget,
    now: Instant,
    clients: Vec<Client>,
    stored: BTreeMap<VolumeId, u64>,
    /// Whether inline data leaves for the bucket.
    moves_data: bool,
}

impl Cluster {
    /// Has one client for each of these volume numbers.
    fn new(volumes: impl IntoIterator<Item = u32>) -> Self {
        let now = Instant::now();
        let mut cluster = Self {
            budget: Budget::new(now),
            now,
            clients: Vec::new(),
            stored: BTreeMap::new(),
            moves_data: true,
        };
        for volume in volumes {
            cluster.join(volume);
        }
        cluster
    }

    fn join(&mut self, volume: u32) -> u64 {
        let (id, volume) = (self.clients.len() as u64, VolumeId(volume));
        self.budget
            .open(id, volume, *self.stored.entry(volume).or_default());
        let limit = self.budget.grant(id, false, self.now);
        self.clients.push(Client {
            volume,
            spent: 0,
            limit,
        });
        id
    }

    /// Commits, and returns whether the data was inline.
    fn flush(&mut self, id: u64, bytes: u64) -> bool {
        let client = &mut self.clients[id as usize];
        let is_inline = client.spent + bytes <= client.limit;
        if is_inline {
            client.spent += bytes;
            *self.stored.entry(client.volume).or_default() += bytes;
        }
        self.budget.report(id, client.spent, self.now);
        let files = u64::from(is_inline);
        let data = InlineData {
            files,
            bytes: files * bytes,
            needs_allowance: is_inline,
            is_pipelined: true,
        };
        self.budget.command(id, data, self.now);
        client.limit = self.budget.grant(id, false, self.now);
        is_inline
    }

    /// Sends a command with this many files that need no allowance.
    fn commit_tiny(&mut self, id: u64, files: u64) {
        let data = InlineData {
            files,
            bytes: files * 2 * KIB,
            needs_allowance: false,
            is_pipelined: true,
        };
        self.budget.command(id, data, self.now);
    }

    /// Each client sends ten commands a second, with this many tiny files in each. Returns for how
    /// many milliseconds each was paced.
    fn paced_ms(&mut self, seconds: u64, files: [u64; 2]) -> [u64; 2] {
        let mut paced = [0; 2];
        self.run(seconds, |it, ms| {
            for (id, files) in (0_u64..).zip(files) {
                if ms.is_multiple_of(100) {
                    it.commit_tiny(id, files);
                }
                paced[id as usize] += u64::from(it.budget.is_paced(id));
            }
        });
        paced
    }

    /// Calls `step` with the number of each millisecond. Every client pings once in each period.
    fn run(&mut self, seconds: u64, mut step: impl FnMut(&mut Self, u64)) {
        for ms in 1..=seconds * 1000 {
            self.now += Duration::from_millis(1);
            step(self, ms);
            if ms.is_multiple_of(PERIOD.as_millis() as u64) {
                self.budget.end_period(&self.stored, self.now);
                if self.moves_data {
                    self.stored.clear();
                }
                for (id, client) in (0..).zip(&mut self.clients) {
                    client.limit = self.budget.grant(id, false, self.now);
                }
            }
        }
    }

    /// Tries four flushes, and returns the cost of those that were inline.
    fn flood(&mut self, id: u64, bytes: u64) -> u64 {
        (0..4).filter(|_| self.flush(id, bytes)).count() as u64 * (bytes + COMMAND_COST)
    }
}

#[test]
fn a_lone_database_or_copy_never_runs_dry() {
    Cluster::new([1, 1]).run(60, |it, ms| assert!(ms % 5 >= 3 || it.flush(0, 10 * KIB)));
    Cluster::new([1, 1]).run(60, |it, ms| assert!(ms % 5 >= 1 || it.flush(0, 50 * KIB)));
}

#[test]
fn a_flood_gets_the_rate_whatever_the_size_of_its_writes() {
    for bytes in [200, 16 * KIB, 256 * KIB] {
        let mut cost = 0;
        Cluster::new([1]).run(20, |it, _| cost += it.flood(0, bytes));
        assert!(
            (19..=20 + BURST_SECONDS).contains(&(cost / RATE_DEFAULT)),
            "{bytes}: {cost}"
        );
    }
}

#[test]
fn a_flood_yields_to_other_clients_and_leaves_them_allowance() {
    let mut cluster = Cluster::new([1, 1]);
    cluster.run(20, |it, ms| {
        it.flood(0, 4 * KIB);
        assert!(!ms.is_multiple_of(200) || it.flush(1, 64 * KIB));
    });
    assert!(cluster.budget.is_paced(0) && !cluster.budget.is_paced(1));
    let fresh = cluster.join(1);
    assert!(cluster.flush(fresh, 256 * KIB));
}

#[test]
fn a_paced_stream_has_allowance_for_one_turn_and_stays_paced() {
    let mut cluster = Cluster::new([1, 1]);
    cluster.run(10, |it, ms| {
        if ms.is_multiple_of(20) {
            assert!(it.flush(0, 128 * KIB));
            it.commit_tiny(1, 0);
            assert!(ms < 3000 || it.budget.streams[&0].window == TURN_BYTES);
        }
    });
    assert!(cluster.budget.streams[&1].window > TURN_BYTES);
}

#[test]
fn a_flood_of_tiny_files_stays_paced_until_it_ends() {
    let mut cluster = Cluster::new([1, 1]);
    cluster.paced_ms(1, [60, 0]);
    // The share is about 23 files in each command.
    assert_eq!(cluster.paced_ms(10, [15, 0]), [10_000, 0]);
    cluster.paced_ms(2, [0, 0]);
    assert_eq!(cluster.paced_ms(5, [15, 0]), [0, 0]);
}

#[test]
fn writers_of_one_file_at_a_time_flood_only_together() {
    let is_paced = |writers: u64| {
        let mut cluster = Cluster::new((0..=writers).map(|_| 1));
        cluster.run(3, |it, _| {
            let file = InlineData {
                files: 1,
                bytes: 10 * KIB,
                ..InlineData::default()
            };
            it.commit_tiny(0, 0);
            (1..=writers).for_each(|id| it.budget.command(id, file, it.now));
            (0..=writers).for_each(|id| it.budget.replied(id));
        });
        cluster.budget.is_paced(writers)
    };
    assert!(!is_paced(1));
    assert!(is_paced(8));
}

#[test]
fn similar_writers_are_not_paced() {
    for files in [[100, 100], [26, 20]] {
        assert_eq!(Cluster::new([1, 1]).paced_ms(10, files), [0, 0]);
    }
}

#[test]
fn tiny_files_beside_stray_commands_are_not_paced_and_cost_no_allowance() {
    Cluster::new([1, 1]).run(10, |it, ms| {
        it.commit_tiny(0, 10);
        if ms % 1000 < 5 {
            it.commit_tiny(1, 0);
        }
        assert!(!it.budget.is_paced(0) && !it.budget.streams[&0].is_above_share);
        assert_eq!(it.budget.debt, 0);
    });
}

#[test]
fn a_thousand_idle_sessions_leave_allowance_for_a_new_one() {
    let mut cluster = Cluster::new([1; 1000]);
    cluster.run(2, |it, _| {
        assert!(it.budget.usage().granted <= VOLUME_STORED_MAX)
    });
    let fresh = cluster.join(1);
    assert!(cluster.flush(fresh, 16 * KIB));
    assert!(cluster.flush(fresh, 256 * KIB));
}

#[test]
fn a_thousand_flooding_sessions_stay_within_the_rate_and_none_starves() {
    let (mut cluster, mut costs) = (Cluster::new([1; 1000]), vec![0; 1000]);
    cluster.run(30, |it, ms| {
        for id in (ms % 200..1000).step_by(200) {
            costs[id as usize] += u64::from(it.flush(id, 4 * KIB)) * (4 * KIB + COMMAND_COST);
        }
    });
    let total: u64 = costs.iter().sum();
    assert!(total <= (30 + 2 * BURST_SECONDS) * RATE_DEFAULT);
    let least = costs.into_iter().min().unwrap();
    assert!(least >= total / 1000 / 4, "{least} of {total}");
}

#[test]
fn stored_bytes_are_bounded_until_they_move_to_the_bucket() {
    for (volumes, bound) in [(1, VOLUME_STORED_MAX), (10, CLUSTER_STORED_MAX)] {
        let mut cluster = Cluster::new(0..volumes);
        cluster.moves_data = false;
        cluster.run(90, |it, ms| {
            it.flush(ms % u64::from(volumes), 128 * KIB);
        });
        let stored = cluster.budget.usage().stored;
        assert!((bound / 10 * 9..=bound).contains(&stored), "{stored}");
        cluster.moves_data = true;
        cluster.run(1, |_, _| {});
        assert!(cluster.flush(0, 128 * KIB));
    }
}

#[test]
fn a_new_leader_grants_nothing_for_a_full_volume() {
    let mut cluster = Cluster::new([]);
    cluster.stored.insert(VolumeId(1), VOLUME_STORED_MAX);
    let (full, other) = (cluster.join(1), cluster.join(2));
    assert!(!cluster.flush(full, 1) && cluster.flush(other, 1));
}

#[test]
fn allowance_that_is_never_sent_does_not_leak() {
    let mut cluster = Cluster::new([1]);
    cluster.run(100, |it, _| {
        it.budget.report(0, it.clients[0].limit, it.now)
    });
    assert!(cluster.budget.usage().spent > CLUSTER_STORED_MAX);
    assert_eq!(cluster.budget.usage().granted, IDLE_WINDOW_MAX);
    cluster.budget.report(0, u64::MAX, cluster.now);
    assert_eq!(cluster.budget.grant(0, false, cluster.now), u64::MAX);
    cluster.budget.close(0);
    assert_eq!(cluster.budget.usage().granted, 0);
}

#[test]
fn a_full_disk_or_a_rate_of_zero_withdraws_the_allowance() {
    let Cluster {
        mut budget, now, ..
    } = Cluster::new([1]);
    budget.is_disk_short = true;
    assert_eq!(budget.grant(0, false, now), 0);
    budget.is_disk_short = false;
    budget.set_rate(u64::MAX);
    assert_eq!(budget.grant(0, false, now), IDLE_WINDOW_MAX);
    budget.set_rate(0);
    assert_eq!(budget.grant(0, false, now), 0);
}
