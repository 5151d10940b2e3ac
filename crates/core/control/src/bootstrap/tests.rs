//! Runs the joining nodes of a StatefulSet under seeded faults. A cluster is only its list of members here.
//!
//! Each request of a round, its end, and the write after a decision are separate steps. So faults fall between all of them.

use std::collections::BTreeMap;

use super::*;

const PODS: usize = 5;
const STEPS_WITH_FAULTS: usize = 400;
const STEPS_WITHOUT_FAULTS: usize = 2000;

fn url(number: usize) -> String {
    format!("pod-{number}")
}

fn joining_node(id: u64, number: usize, expected: usize) -> JoiningNode {
    JoiningNode::new(id, url(number), (0..expected).map(url).collect())
}

#[derive(Clone, Default)]
enum Process {
    #[default]
    Down,
    /// With the results of its round so far.
    Asking(JoiningNode, Vec<Option<Result<Answer, String>>>),
    Writing(Cluster),
    Serving,
}

#[derive(Clone, Default)]
struct Pod {
    /// The content of its volume.
    id: Option<u64>,
    cluster: Option<Cluster>,
    process: Process,
    is_cut_off: bool,
    /// A paused pod answers, but its own round makes no progress.
    is_paused: bool,
    /// Whether DNS has its previous address, which belongs to a pod of another set now.
    has_stale_address: bool,
}

#[derive(Default)]
struct Members {
    by_number: BTreeMap<usize, u64>,
    voters: BTreeSet<u64>,
    removed: BTreeSet<u64>,
}

#[derive(Default)]
struct World {
    random: u64,
    last_id: u64,
    replicas: usize,
    pods: [Pod; PODS],
    clusters: BTreeMap<u64, Members>,
    newest_cluster: Option<u64>,
}

impl World {
    fn below(&mut self, limit: usize) -> usize {
        self.random = self
            .random
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1_442_695_040_888_963_407);
        usize::try_from(self.random >> 33).unwrap() % limit
    }

    fn has_quorum(&self, cluster: u64) -> bool {
        let voters = &self.clusters[&cluster].voters;
        let running = self
            .pods
            .iter()
            .filter(|pod| matches!(pod.process, Process::Serving) && !pod.is_cut_off);
        2 * running.filter(|pod| voters.contains(&pod.id.unwrap())).count() > voters.len()
    }

    fn remove(&mut self, cluster: u64, number: usize) {
        let members = self.clusters.get_mut(&cluster).unwrap();
        if let Some(id) = members.by_number.remove(&number) {
            members.voters.remove(&id);
            members.removed.insert(id);
        }
    }

    /// Like the catalog, this takes one step for each request: it removes the previous node, or adds the new one.
    fn admit(&mut self, cluster: u64, number: usize, asking: &JoiningNode) -> Admission {
        let has_quorum = self.has_quorum(cluster);
        let members = self.clusters.get_mut(&cluster).unwrap();
        match members.by_number.get(&number) {
            _ if members.removed.contains(&asking.id) => return Admission::Removed,
            Some(&id) if id == asking.id => return Admission::Admitted,
            _ if !has_quorum => return Admission::NoQuorum,
            _ if asking.joins() != Some(cluster) => {}
            Some(_) => self.remove(cluster, number),
            None => drop(members.by_number.insert(number, asking.id)),
        }
        Admission::Pending
    }

    fn ask(&mut self, from: usize, asking: &JoiningNode, to: usize) -> Result<Answer, String> {
        let member = |url, cluster, admission: Admission| {
            let state =
                MemberState { cluster, admission: admission.into(), obstacle: String::new() };
            Ok(Answer { url, role: Some(Role::Member(state)) })
        };
        if self.pods[from].is_cut_off || self.pods[to].is_cut_off {
            return Err("timeout".to_owned());
        }
        if self.pods[to].has_stale_address {
            let admission =
                if asking.joins() == Some(0) { Admission::Admitted } else { Admission::Pending };
            return member("unknown".to_owned(), Cluster::default(), admission);
        }
        match &self.pods[to].process {
            Process::Down | Process::Writing(_) => Err("refused".to_owned()),
            Process::Asking(other, _) => Ok(other.answer()),
            Process::Serving => {
                let cluster = self.pods[to].cluster.clone().unwrap();
                let admission = self.admit(cluster.id, from, asking);
                member(url(to), cluster, admission)
            }
        }
    }

    fn new_round(asking: JoiningNode) -> Process {
        let results = vec![None; asking.peers().count()];
        Process::Asking(asking, results)
    }

    fn advance(&mut self, number: usize) {
        self.pods[number].process = match std::mem::take(&mut self.pods[number].process) {
            Process::Down if self.pods[number].cluster.is_some() => Process::Serving,
            Process::Down => {
                self.last_id += 1;
                let id = *self.pods[number].id.get_or_insert(self.last_id);
                Self::new_round(joining_node(id, number, self.replicas))
            }
            Process::Asking(asking, mut results) if results.contains(&None) => {
                let open: Vec<_> = (0..results.len()).filter(|&at| results[at].is_none()).collect();
                let at = open[self.below(open.len())];
                results[at] = Some(self.ask(number, &asking, at + usize::from(at >= number)));
                Process::Asking(asking, results)
            }
            Process::Asking(mut asking, results) => {
                match asking.round_ended(results.into_iter().flatten().collect()) {
                    Decision::Wait { .. } => Self::new_round(asking),
                    Decision::Start(cluster) => Process::Writing(cluster),
                    Decision::DrawNewId => {
                        self.pods[number].id = None;
                        Process::Down
                    }
                }
            }
            Process::Writing(cluster) => {
                self.claim(number, cluster);
                Process::Serving
            }
            Process::Serving => self.serve(number),
        };
    }

    /// Checks the rules when a decision takes effect.
    fn claim(&mut self, number: usize, cluster: Cluster) {
        assert_ne!(cluster.id, 0, "pod {number} joins the cluster of another set");
        if !self.clusters.contains_key(&cluster.id) {
            let has_data = self.pods.iter().any(|pod| pod.cluster.is_some());
            assert!(!has_data, "pod {number} bootstraps a cluster while a pod has data");
            let by_number = cluster.initial_members.iter().copied().enumerate().collect();
            let voters = cluster.initial_members.iter().copied().collect();
            self.clusters
                .insert(cluster.id, Members { by_number, voters, removed: BTreeSet::new() });
            self.newest_cluster = Some(cluster.id);
        }
        assert_eq!(
            Some(cluster.id),
            self.newest_cluster,
            "pod {number} starts in an earlier cluster"
        );
        let id = self.pods[number].id.unwrap();
        let members = &self.clusters[&cluster.id];
        let is_known = members.by_number.get(&number) == Some(&id) || members.removed.contains(&id);
        assert!(is_known, "pod {number} starts without being a member");
        self.pods[number].cluster = Some(cluster);
    }

    /// A member gets a vote, or learns of its removal and gives up its data.
    fn serve(&mut self, number: usize) -> Process {
        let id = self.pods[number].id.unwrap();
        let cluster = self.pods[number].cluster.as_ref().unwrap().id;
        if self.clusters[&cluster].removed.contains(&id) {
            self.pods[number] = Pod::default();
            return Process::Down;
        }
        if self.has_quorum(cluster) {
            self.clusters.get_mut(&cluster).unwrap().voters.insert(id);
        }
        Process::Serving
    }

    /// Running pods keep their arguments. The operator removes members before their pods, and they give up their data then.
    fn scale(&mut self, replicas: usize) {
        for number in (replicas..self.replicas).rev() {
            match self.newest_cluster {
                Some(cluster) if self.has_quorum(cluster) => self.remove(cluster, number),
                Some(_) => return,
                None => {}
            }
            self.pods[number].process = Process::Down;
            if self.pods[number].cluster.is_some() {
                self.pods[number] = Pod::default();
            }
            self.replicas = number;
        }
        self.replicas = replicas;
    }

    fn fault(&mut self, kind: usize, number: usize) {
        let pod = &mut self.pods[number];
        match kind {
            0 => pod.process = Process::Down,
            1 => *pod = Pod::default(),
            2 => pod.is_cut_off ^= true,
            3 => pod.is_paused ^= true,
            4 => {
                pod.process = Process::Down;
                pod.has_stale_address ^= true;
            }
            _ => {
                let replicas = [1, 3, 5][self.below(3)];
                self.scale(replicas);
            }
        }
    }

    /// Does what the waiting pods ask the operator for.
    fn follow_advice(&mut self) {
        for number in 0..self.replicas {
            let Process::Asking(asking, _) = &self.pods[number].process else { continue };
            if asking.reason.contains("`quorate cluster recover`") {
                let running =
                    self.pods.iter().filter(|pod| pod.cluster.is_some()).filter_map(|pod| pod.id);
                self.clusters.get_mut(&self.newest_cluster.unwrap()).unwrap().voters =
                    running.collect();
            } else if asking.urls.len() != self.replicas {
                self.pods[number].process = Process::Down;
            }
        }
    }
}

fn run(seed: u64) -> Result<(), String> {
    let mut world = World { random: seed, ..World::default() };
    world.replicas = [2, 3, 3, 5][world.below(4)];
    // Each seed has only some kinds of faults. With all of them, few clusters would be bootstrapped.
    let kinds = world.below(64);
    let rarity = [2, 6, 20][world.below(3)];
    for _ in 0..STEPS_WITH_FAULTS {
        let number = world.below(world.replicas);
        let kind = world.below(6 * rarity);
        if kind < 6 && kinds >> kind & 1 == 1 {
            world.fault(kind, number);
        } else if !world.pods[number].is_paused {
            world.advance(number);
        }
    }
    for pod in &mut world.pods {
        pod.is_cut_off = false;
        pod.has_stale_address = false;
    }
    for step in 1..STEPS_WITHOUT_FAULTS {
        world.advance(step % world.replicas);
        if step % 200 == 0 {
            world.follow_advice();
        }
    }
    let waiting = world.pods[..world.replicas].iter().position(|pod| pod.cluster.is_none());
    waiting.map_or(Ok(()), |number| Err(format!("pod {number} never starts")))
}

#[test]
fn pods_form_one_cluster_under_faults() {
    let seeds = std::env::var("QUORATE_SEEDS").map_or(1000, |seeds| seeds.parse().unwrap());
    for seed in 0..seeds {
        let outcome = std::panic::catch_unwind(|| run(seed));
        assert!(matches!(outcome, Ok(Ok(()))), "seed {seed}: {outcome:?}");
    }
}

#[test]
fn every_variant_is_caught() {
    let mut search = broken::Search::new("bootstrap");
    for name in [
        "BootstrapsAgainWithoutQuorum",
        "TrustsStaleAddress",
        "StartsBeforeAdmission",
        "KeepsRemovedId",
        "BootstrapsWithMajority",
        "BootstrapsAfterOneRound",
    ] {
        search.variant(name, None, 0..20_000, run);
    }
    search.end();
}

fn reason(asking: &mut JoiningNode, answers: Vec<Answer>) -> String {
    match asking.round_ended(answers.into_iter().map(Ok::<_, String>).collect()) {
        Decision::Wait { reason, .. } => reason,
        other => panic!("{other:?}"),
    }
}

fn member(number: usize, cluster: u64) -> Answer {
    let cluster = Cluster { id: cluster, ..Cluster::default() };
    let state =
        MemberState { cluster, admission: Admission::Pending.into(), obstacle: String::new() };
    Answer { url: url(number), role: Some(Role::Member(state)) }
}

#[test]
fn a_joining_node_does_not_choose_between_two_clusters() {
    let mut asking = joining_node(1, 0, 3);
    assert!(reason(&mut asking, vec![member(1, 7), member(2, 8)]).contains("different clusters"));
    assert_eq!(asking.joins(), None);
}

#[test]
fn a_node_beyond_the_expected_ones_does_not_join() {
    let mut asking = joining_node(1, 1, 1);
    assert!(reason(&mut asking, vec![member(0, 7)]).contains("raise --expected-nodes"));
    assert_eq!(asking.joins(), None);
}

#[test]
fn joining_nodes_report_that_they_expect_different_numbers() {
    let other = joining_node(2, 1, 3).answer();
    assert!(reason(&mut joining_node(1, 0, 2), vec![other]).contains("pod-1 expects 3"));
}
