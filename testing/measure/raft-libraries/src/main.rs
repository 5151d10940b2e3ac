//! Compares the CPU time that three Raft libraries need for a committed proposal.
//! `README.md` has the method and the results.
//!
//! `cargo run --release -- [all | quorate | raft-rs | openraft] [proposals in flight] [rounds]`

mod open_raft;
mod quorate;
mod raft_rs;
mod workload;

use anyhow::{Result, ensure};

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// A name, and a function that runs one round and returns the nanoseconds for each proposal.
type Library = (&'static str, fn(usize) -> Result<f64>);

const LIBRARIES: [Library; 3] =
    [("quorate", quorate::run), ("raft-rs", raft_rs::run), ("openraft", open_raft::run)];

fn main() -> Result<()> {
    let mut args = std::env::args().skip(1);
    let wanted = args.next().unwrap_or_else(|| "all".to_owned());
    let mut libraries = LIBRARIES.to_vec();
    libraries.retain(|&(name, _)| wanted == "all" || wanted == name);
    ensure!(!libraries.is_empty(), "the library must be all, quorate, raft-rs or openraft");
    let counts = match args.next() {
        Some(count) => vec![count.parse()?],
        None => vec![1, 64, 4096],
    };
    let rounds = args.next().map_or(Ok(15), |text| text.parse())?;
    ensure!(rounds > 0 && !counts.contains(&0), "the numbers must not be zero");

    println!("| In flight | Library | CPU ns | Ratio | Quartiles |\n|--:|---|--:|--:|--:|");
    counts.into_iter().try_for_each(|in_flight| compare(&libraries, in_flight, rounds))
}

fn compare(libraries: &[Library], in_flight: usize, rounds: usize) -> Result<()> {
    let mut times = vec![Vec::new(); libraries.len()];
    // Round 0 warms up. Each round begins with another library.
    for round in 0..=rounds {
        for turn in 0..libraries.len() {
            let library = (round + turn) % libraries.len();
            let time = libraries[library].1(in_flight)?;
            times[library].extend((round > 0).then_some(time));
        }
    }
    for ((name, _), own) in libraries.iter().zip(&times) {
        // The speed of a shared machine varies, so only times of the same round are compared.
        let ratios = own.iter().zip(&times[0]).map(|(own, first)| own / first);
        let [low, ratio, high] = quartiles(ratios.collect());
        let [_, time, _] = quartiles(own.clone());
        println!("| {in_flight} | {name} | {time:.0} | {ratio:.2} | {low:.2} to {high:.2} |");
    }
    Ok(())
}

fn quartiles(mut values: Vec<f64>) -> [f64; 3] {
    values.sort_by(f64::total_cmp);
    [1, 2, 3].map(|quarter| values[values.len() * quarter / 4])
}
