//! Seeded simulation of bootstrap with crashes, emptied disks and a lossy network.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::*;

const TICK: Duration = Duration::from_millis(50);
/// Faults stop at this time. By the end all nodes must be members of one cluster.
const FAULTS_END: Duration = Duration::from_secs(12);
const END: Duration = Duration::from_secs(40);

/// A machine with its disk, and its process while it runs.
struct Machine {
    address: String,
    node: NodeId,
    durable: PersistentState,
    process: Option<Bootstrap>,
    /// Incremented with every start. Messages to an earlier process are dropped.
    run: u64,
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Happens {
    Tick(usize),
    /// Delivered only if the machine still runs the node and process that it was sent to.
    Arrives {
        machine: usize,
        node: Option<u128>,
        run: u64,
        input: usize,
    },
    Start(usize),
    Fault,
}

struct World {
    random: StdRng,
    machines: Vec<Machine>,
    initial_members: Vec<String>,
    /// Whether the initial members are started with a member count and one shared name.
    by_number: bool,
    now: Duration,
    agenda: BinaryHeap<Reverse<(Duration, u64, Happens)>>,
    sequence: u64,
    /// The messages. `Happens` refers to them by index, because it must be sortable.
    inputs: Vec<Input>,
    made: u64,
    loss: f64,
    delay_ms: u64,
    faults: [f64; 2],
}

impl World {
    fn new(seed: u64) -> Self {
        let mut random = StdRng::seed_from_u64(seed);
        let initial_members = random.random_range(1..=5);
        let others = random.random_range(0..=2);
        let address = |at: usize| format!("10.0.0.{at}:7071");
        let machines = (0..initial_members + others).map(|at| {
            let node = NodeId::random(&mut random);
            Machine {
                address: address(at),
                node,
                durable: PersistentState::default(),
                process: None,
                run: 0,
            }
        });
        let machines: Vec<Machine> = machines.collect();
        let mut world = Self {
            initial_members: (0..initial_members).map(address).collect(),
            by_number: seed % 2 == 1,
            now: Duration::ZERO,
            agenda: BinaryHeap::new(),
            sequence: 0,
            inputs: Vec::new(),
            made: 0,
            loss: random.random_range(0.0..0.4),
            delay_ms: [5, 200, 2_500][random.random_range(0..3)],
            faults: [random.random_range(0.0..1.0), random.random_range(0.0..0.6)],
            machines,
            random,
        };
        for at in 0..world.machines.len() {
            let start = world.random.random_range(0..6_000);
            world.later(Duration::from_millis(start), Happens::Start(at));
        }
        world.later(Duration::ZERO, Happens::Fault);
        world
    }

    fn later(&mut self, wait: Duration, what: Happens) {
        self.sequence += 1;
        self.agenda.push(Reverse((self.now + wait, self.sequence, what)));
    }

    fn run(&mut self) {
        while let Some(Reverse((at, _, what))) = self.agenda.pop() {
            let all_joined = at > FAULTS_END
                && self.machines.iter().all(|machine| machine.durable.membership.is_some());
            if at > END || all_joined {
                break;
            }
            self.now = at;
            match what {
                Happens::Start(machine) => self.start(machine),
                Happens::Fault => self.fault(),
                Happens::Tick(machine) => {
                    if self.machines[machine].process.is_some() {
                        self.step(machine, Input::Tick);
                        self.later(TICK, Happens::Tick(machine));
                    }
                }
                Happens::Arrives { machine, node, run, input } => {
                    let is = &self.machines[machine];
                    if node.is_none_or(|node| node == is.node.as_u128() && run == is.run)
                        && is.process.is_some()
                    {
                        self.step(machine, self.inputs[input].clone());
                    }
                }
            }
            self.check();
        }
    }

    fn start(&mut self, machine: usize) {
        let is = &mut self.machines[machine];
        if is.process.is_some() {
            return;
        }
        is.run += 1;
        let me = NodeDescriptor {
            node: is.node,
            name: format!("n{machine}"),
            address: is.address.clone(),
            reads: 0,
        };
        let expect = (self.by_number && machine < self.initial_members.len())
            .then_some(self.initial_members.len() as u16);
        let initial_members = if expect.is_some() {
            vec!["all.of.them:7071".to_owned()]
        } else {
            self.initial_members.clone()
        };
        let config =
            BootstrapConfig { me, initial_members, expect, shared_settings: "16".to_owned() };
        is.process = Some(Bootstrap::new(config, is.durable.clone()));
        self.later(Duration::ZERO, Happens::Tick(machine));
    }

    /// Crashes machines and sometimes empties their disks, while faults last.
    fn fault(&mut self) {
        if self.now >= FAULTS_END {
            return;
        }
        let machine = self.random.random_range(0..self.machines.len());
        if self.random.random_bool(self.faults[0]) {
            self.crash(machine);
        }
        let wait = self.random.random_range(1..1_500);
        self.later(Duration::from_millis(wait), Happens::Fault);
    }

    fn crash(&mut self, machine: usize) {
        let wipe =
            self.random.random_bool(self.faults[1]) && !self.is_last_founder_of_others(machine);
        let is = &mut self.machines[machine];
        is.process = None;
        if wipe {
            is.durable = PersistentState::default();
            is.node = NodeId::random(&mut self.random);
        }
        let down = self.random.random_range(0..4_000);
        self.later(Duration::from_millis(down), Happens::Start(machine));
    }

    /// Whether this machine is the last initial member to hold a cluster that other nodes have
    /// joined or are joining. Initial members only know each other, so if all of them lose their
    /// data, nobody tells them about the cluster and they may create a second one.
    fn is_last_founder_of_others(&self, machine: usize) -> bool {
        let holds = |at: &usize| self.machines[*at].durable.membership.is_some();
        let initial_members = 0..self.initial_members.len();
        let is_last = holds(&machine) && initial_members.clone().filter(holds).eq([machine]);
        let joins = |other: &Machine| {
            other.durable.membership.is_some()
                || other.process.as_ref().is_some_and(|process| process.join_attempt.is_some())
        };
        is_last && self.machines[initial_members.end..].iter().any(joins)
    }

    fn step(&mut self, machine: usize, input: Input) {
        self.made += 1;
        let (id, now) = (format!("cluster-{}", self.made), self.now);
        let Some(process) = &mut self.machines[machine].process else { return };
        let effects = process.step(input, now, || id);
        for effect in effects {
            // A crash between two effects: persisted state stays, later messages are not sent.
            if self.now < FAULTS_END && self.random.random_bool(0.01 * self.faults[0]) {
                self.crash(machine);
                return;
            }
            match effect {
                Effect::Persist(durable) => self.machines[machine].durable = durable,
                Effect::Send { to, message } => self.send(machine, &to, message),
                Effect::Join { via, request } => self.join(machine, via, request),
                Effect::Member(_) | Effect::Waiting(_) => {}
            }
        }
    }

    fn send(&mut self, from: usize, to: &To, message: Message) {
        if *to == To::Everybody {
            let others: Vec<NodeId> = self.machines.iter().map(|machine| machine.node).collect();
            let others = others.into_iter().enumerate().filter(|(at, _)| *at != from);
            others.for_each(|(_, node)| self.send(from, &To::Node(node), message.clone()));
            return;
        }
        let found = |machine: &Machine| match to {
            To::Address(address) => machine.address == *address,
            To::Node(node) => machine.node == *node,
            To::Everybody => false,
        };
        let Some(machine) = self.machines.iter().position(found) else { return };
        let input = Input::Message { from: self.machines[from].node, message };
        let copies = usize::from(!self.random.random_bool(self.lossy()))
            + usize::from(self.random.random_bool(self.lossy() / 4.0));
        for _ in 0..copies {
            // Connections are bound to one run of a node.
            self.deliver(machine, input.clone());
        }
    }

    /// The member decides when the request arrives. Its answer is delayed as well.
    fn join(&mut self, from: usize, via: NodeId, request: u64) {
        let member =
            self.machines.iter().find(|machine| machine.node == via && machine.process.is_some());
        let Some(membership) = member.and_then(|machine| machine.durable.membership.clone()) else {
            return;
        };
        if !self.random.random_bool(self.lossy()) {
            let input = if self.random.random_bool(0.2) {
                Input::Rejected { request, reason: "busy".to_owned() }
            } else {
                Input::Admitted { request, cluster_id: membership.cluster_id().to_owned() }
            };
            self.deliver(from, input);
        }
    }

    fn lossy(&self) -> f64 {
        if self.now < FAULTS_END { self.loss } else { 0.0 }
    }

    fn deliver(&mut self, machine: usize, input: Input) {
        let most = if self.now < FAULTS_END { self.delay_ms } else { 20 };
        let delay = Duration::from_millis(self.random.random_range(0..=most));
        let is = &self.machines[machine];
        let (node, run) = (Some(is.node.as_u128()), is.run);
        self.inputs.push(input);
        let input = self.inputs.len() - 1;
        self.later(delay, Happens::Arrives { machine, node, run, input });
    }

    /// Checks that the disks never contain two different clusters.
    fn check(&self) {
        let mut ids: Vec<&str> = self
            .machines
            .iter()
            .filter_map(|m| m.durable.membership.as_ref())
            .map(Membership::cluster_id)
            .collect();
        ids.sort_unstable();
        ids.dedup();
        assert!(ids.len() <= 1, "two clusters at {:?}: {ids:?}", self.now);
        let founded = |machine: &Machine| match &machine.durable.membership {
            Some(Membership::Initial(accepted)) => Some(accepted.clone()),
            _ => None,
        };
        let founded: Vec<Proposal> = self.machines.iter().filter_map(founded).collect();
        assert!(
            founded.windows(2).all(|pair| pair[0] == pair[1]),
            "its first members are the same for all"
        );
    }
}

fn run(seed: u64) -> World {
    let mut world = World::new(seed);
    world.run();
    for machine in &world.machines {
        let stands = machine.durable.membership.is_some();
        assert!(
            stands,
            "seed {seed}: {} ({}) is no member at the end",
            machine.address, machine.node
        );
    }
    world
}

#[test]
fn one_cluster_forms_despite_crashes_and_wiped_nodes() {
    let seeds =
        std::env::var("FOUNDING_SEEDS").ok().and_then(|seeds| seeds.parse().ok()).unwrap_or(2_000);
    let (mut joined, mut founded, mut ids) = (0, 0, std::collections::BTreeSet::new());
    for seed in 0..seeds {
        let result = std::panic::catch_unwind(|| run(seed));
        let Ok(world) = result else { panic!("seed {seed} fails: FOUNDING_SEEDS={}", seed + 1) };
        for membership in
            world.machines.iter().filter_map(|machine| machine.durable.membership.as_ref())
        {
            joined += usize::from(matches!(membership, Membership::Joined { .. }));
            founded += usize::from(matches!(membership, Membership::Initial(_)));
            ids.insert((seed, membership.cluster_id().to_owned()));
        }
    }
    assert_eq!(ids.len() as u64, seeds, "one for each seed");
    assert!(
        joined > founded / 10 && founded > joined / 10,
        "both ways in are taken: {founded} and {joined}"
    );
}

#[test]
fn simulation_is_deterministic() {
    let trace = |seed| {
        let world = run(seed);
        (
            world.sequence,
            world.inputs.len(),
            world.machines.iter().map(|machine| machine.node).collect::<Vec<_>>(),
        )
    };
    assert_eq!(trace(7), trace(7));
    assert_ne!(trace(7), trace(8));
}

fn config(at: usize, initial_members: &[&str]) -> BootstrapConfig {
    let me = NodeDescriptor {
        node: NodeId::from_u128(at as u128 + 1),
        name: format!("n{at}"),
        address: format!("a{at}"),
        reads: 0,
    };
    BootstrapConfig {
        me,
        initial_members: initial_members.iter().map(|&address| address.to_owned()).collect(),
        expect: None,
        shared_settings: "shards = 16".to_owned(),
    }
}

fn said(bootstrap: &mut Bootstrap, reports: &[Report]) -> Vec<WaitReason> {
    let mut effects = Vec::new();
    for report in reports {
        let message = Message::Report(report.clone());
        effects.extend(bootstrap.step(
            Input::Message { from: report.me.node, message },
            Duration::ZERO,
            || "id".to_owned(),
        ));
    }
    effects
        .into_iter()
        .filter_map(
            |effect| if let Effect::Waiting(waiting) = effect { Some(waiting) } else { None },
        )
        .collect()
}

#[test]
fn differences_between_initial_nodes_are_named() {
    let initial_members = ["a0", "a1", "a2"];
    let report = |at, change: fn(&mut BootstrapConfig)| {
        let mut config = config(at, &["a0", "a1", "a2"]);
        change(&mut config);
        Bootstrap::new(config, PersistentState::default()).report()
    };
    let fresh = || Bootstrap::new(config(0, &initial_members), PersistentState::default());
    assert_eq!(
        said(&mut fresh(), &[report(1, |_| {})]),
        [WaitReason::Unreachable(vec!["a2".to_owned()])]
    );
    let last = |reports: &[Report]| said(&mut fresh(), reports).pop();
    let other_founders = report(2, |config| drop(config.initial_members.pop()));
    assert!(matches!(
        last(&[report(1, |_| {}), other_founders]),
        Some(WaitReason::InitialMembersDiffer { at, .. }) if at == "a2"
    ));
    let other_shape = report(2, |config| config.shared_settings = "shards = 32".to_owned());
    assert!(matches!(
        last(&[report(1, |_| {}), other_shape]),
        Some(WaitReason::SettingsDiffer { at, theirs }) if at == "a2"
            && theirs == "shards is 32 there and 16 here"
    ));
    let same_name = report(2, |config| config.me.name = "n1".to_owned());
    assert!(matches!(last(&[report(1, |_| {}), same_name]), Some(WaitReason::NotDistinct { .. })));
    let of = |id: &str, mut report: Report| {
        report.membership = Some(Membership::Joined { cluster_id: id.to_owned() });
        report
    };
    assert!(matches!(
        last(&[of("x", report(1, |_| {})), of("y", report(2, |_| {}))]),
        Some(WaitReason::TwoClusters { .. })
    ));
    assert_eq!(last(&[report(1, |_| {}), report(2, |_| {})]), Some(WaitReason::ForProposal));
}

#[test]
fn expected_nodes_and_outsiders_say_what_they_wait_for() {
    let by_number =
        |at, number| BootstrapConfig { expect: Some(number), ..config(at, &["service"]) };
    let report =
        |at, number| Bootstrap::new(by_number(at, number), PersistentState::default()).report();
    let there = |number, names: &[&str]| WaitReason::Expected {
        number,
        there: names.iter().map(|&name| name.to_owned()).collect(),
    };
    let fresh = || Bootstrap::new(by_number(0, 3), PersistentState::default());
    assert_eq!(said(&mut fresh(), &[report(1, 3)]), [there(3, &["n1", "n0"])]);
    assert_eq!(
        said(&mut fresh(), &[report(1, 3), report(2, 3)]).pop(),
        Some(WaitReason::ForProposal)
    );
    let many = said(&mut fresh(), &[report(1, 3), report(2, 3), report(3, 3)])
        .pop()
        .expect("one too many");
    assert!(many.to_string().starts_with("4 nodes want to start a cluster of 3"), "{many}");
    assert!(matches!(
        said(&mut fresh(), &[report(1, 3), report(2, 4)]).pop(),
        Some(WaitReason::InitialMembersDiffer { .. })
    ));

    // With a shared name but no member count, no node is an initial member, and each reports that.
    let mut lost = Bootstrap::new(config(0, &["service"]), PersistentState::default());
    let other = Bootstrap::new(config(1, &["service"]), PersistentState::default()).report();
    let why = said(&mut lost, &[other]).pop().expect("a reason").to_string();
    assert!(why.contains("its address a0") && why.contains("--expect"), "{why}");
}

#[test]
fn single_initial_node_bootstraps_unless_a_cluster_contacts_it() {
    let is_member =
        |effects: &[Effect]| effects.iter().any(|effect| matches!(effect, Effect::Member(_)));
    let new_id = || "id".to_owned();
    let mut alone = Bootstrap::new(config(0, &["a0"]), PersistentState::default());
    assert!(!is_member(&alone.step(Input::Tick, Duration::ZERO, new_id)));
    assert!(!is_member(&alone.step(Input::Tick, SINGLE_NODE_WAIT - TICK, new_id)));
    assert!(is_member(&alone.step(Input::Tick, SINGLE_NODE_WAIT, new_id)));

    // The node that the cluster grew from has lost its disk.
    let mut lost = Bootstrap::new(config(0, &["a0"]), PersistentState::default());
    lost.step(Input::Tick, Duration::ZERO, new_id);
    let met = Input::MemberSeen { member: config(3, &["a0"]).me, cluster_id: "grown".to_owned() };
    let effects = lost.step(met, SINGLE_NODE_WAIT - TICK, new_id);
    assert!(
        effects.iter().any(|effect| matches!(effect, Effect::Join { .. })),
        "it asks to be let in: {effects:?}"
    );
    let effects = lost.step(
        Input::Admitted { request: 1, cluster_id: "grown".to_owned() },
        SINGLE_NODE_WAIT,
        new_id,
    );
    assert!(
        effects.contains(&Effect::Member(Membership::Joined { cluster_id: "grown".to_owned() })),
        "{effects:?}"
    );

    let effects = Bootstrap::new(config(3, &["a0"]), PersistentState::default()).step(
        Input::Tick,
        SINGLE_NODE_WAIT,
        new_id,
    );
    assert!(!is_member(&effects), "a node that is no founder waits");
}

#[test]
fn cluster_is_founded_although_accepting_a_proposal_takes_seconds() {
    const SAVING: Duration = Duration::from_secs(6);
    let open = |at| Bootstrap::new(config(at, &["a0", "a1"]), PersistentState::default());
    let (mut first, mut second) = (open(0), open(1));
    let (ids, new_id) = ([&first, &second].map(|it| it.config.me.node), || "id".to_owned());
    let sent =
        |effect| if let Effect::Send { message, .. } = effect { Some(message) } else { None };
    let mut answers = BTreeMap::new();
    for now in (0..600).map(|tick| TICK * tick) {
        let message = answers.remove(&now).unwrap_or_else(|| Message::Report(second.report()));
        let effects = first.step(Input::Message { from: ids[1], message }, now, new_id);
        for message in effects.into_iter().filter_map(sent).filter(|it| *it != Message::Ask) {
            let effects = second.step(Input::Message { from: ids[0], message }, now, new_id);
            answers.extend(effects.into_iter().filter_map(sent).map(|it| (now + SAVING, it)));
        }
    }
    assert!(first.membership().is_some());
}

#[test]
fn refused_node_retries_after_a_pause() {
    let asks =
        |effects: &[Effect]| effects.iter().any(|effect| matches!(effect, Effect::Join { .. }));
    let new_id = || "id".to_owned();
    let mut newcomer = Bootstrap::new(config(3, &["a0"]), PersistentState::default());
    let met = Input::MemberSeen { member: config(1, &["a0"]).me, cluster_id: "grown".to_owned() };
    assert!(asks(&newcomer.step(met, Duration::ZERO, new_id)));
    let refused = Input::Rejected { request: 1, reason: "its name is taken".to_owned() };
    assert!(!asks(&newcomer.step(refused, Duration::ZERO, new_id)));
    assert!(!asks(&newcomer.step(Input::Tick, REJECTED_PAUSE - TICK, new_id)));
    assert!(asks(&newcomer.step(Input::Tick, REJECTED_PAUSE, new_id)));
}

#[test]
fn joining_node_asks_the_members_in_turn() {
    let mut newcomer = Bootstrap::new(config(3, &["a0"]), PersistentState::default());
    let mut asked = BTreeSet::new();
    for now in [Duration::ZERO, ROUND_TIMEOUT - TICK, ROUND_TIMEOUT] {
        for at in [1, 2] {
            let met = Input::MemberSeen {
                member: config(at, &["a0"]).me,
                cluster_id: "grown".to_owned(),
            };
            let effects = newcomer.step(met, now, || "id".to_owned());
            asked.extend(effects.iter().filter_map(|effect| {
                if let Effect::Join { via, .. } = effect { Some(*via) } else { None }
            }));
        }
    }
    assert_eq!(asked.len(), 2, "the first has not answered: {asked:?}");
}

#[test]
fn request_only_produces_an_answer() {
    let mut asked = Bootstrap::new(config(0, &["a0", "a1"]), PersistentState::default());
    let question = Input::Message { from: NodeId::from_u128(2), message: Message::Ask };
    let effects = asked.step(question, Duration::ZERO, || "id".to_owned());
    assert!(
        matches!(effects[..], [Effect::Send { message: Message::Report(_), .. }]),
        "{effects:?}"
    );
}
