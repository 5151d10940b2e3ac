//! The API of the page: each method takes JSON and returns JSON. The server keeps no state between two requests.

use crate::lesson::{self, Lesson, Task, TaskResult, library};
use bytes::Bytes;
use lab::check::{self, Found, Search};
use lab::compare;
use lab::facade::{Detail, Outcome, Run, RunError, Subject};
use lab::flp::{self, Bounds};
use lab::protocol::{Clients, Setup};
use lab::script::Script;
use lab::{distance, registry, shrink};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

/// The maximum size of a request. A run with the maximum number of acts is smaller.
pub(crate) const BODY_BYTES_MAX: usize = 8 << 20;
/// The number of seeds in one request. The page repeats the request until the search is over, so it can show the
/// progress and stop.
const SEEDS_AT_ONCE: u64 = 100;
/// The maximum number of runs to shrink a counterexample.
const SHRINK_RUNS_MAX: u64 = 3_000;
/// The maximum number of stages of an attack.
const STAGES_MAX: usize = 2_000;
/// The maximum number of configurations that an attack examines in one stage.
const CONFIGURATIONS_MAX: usize = 20_000;

/// A successful response.
pub(crate) struct Response {
    /// The media type.
    pub(crate) kind: &'static str,
    pub(crate) body: Bytes,
}

/// The reason why a request failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ApiError {
    #[error("the API has no such method")]
    Unknown,
    #[error("invalid request: {0}")]
    Json(#[from] serde_json::Error),
    #[error("{0}")]
    Run(#[from] RunError),
    #[error("{0}")]
    Lesson(String),
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ProtocolRequest {
    protocol: String,
    #[serde(default)]
    setup: Setup,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct VariantRequest {
    protocol: String,
    variant: String,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct SearchRequest {
    protocol: String,
    search: Search,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct CompareRequest {
    protocols: Vec<String>,
    script: Script,
    /// The number of processes. If a protocol does not support it, the nearest allowed number is used.
    n: usize,
    seed: u64,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct AttackRequest {
    protocol: String,
    stages: usize,
}

/// A run of a free play, and the task of its board.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct PlayRequest {
    run: Run,
    task: Option<Task>,
}

#[derive(Serialize)]
struct PlayResponse {
    #[serde(flatten)]
    run: RunResponse,
    /// `None` while the task is open.
    result: Option<TaskResult>,
}

/// The result of a run, with its complete setup, and the processes that take requests from clients.
#[derive(Serialize)]
struct RunResponse {
    setup: Setup,
    clients: Clients,
    #[serde(flatten)]
    outcome: Outcome,
}

/// The description of a protocol, with the runs of its examples.
#[derive(Serialize)]
struct ProtocolResponse {
    #[serde(flatten)]
    about: &'static lab::protocol::About,
    runs: Vec<Run>,
    /// Whether the adversary of Fischer, Lynch and Paterson can attack the protocol.
    attackable: bool,
}

/// Handles a request. `method` is the part of the path after `/api/`, or the path of a recording.
pub(crate) fn handle(method: &str, body: &[u8]) -> Result<Response, ApiError> {
    match method {
        "protocols" => json(&registry::PROTOCOLS.iter().map(describe).collect::<Vec<_>>()),
        "run" => json(&execute(&read(body)?)?),
        "play" => json(&play(read(body)?)?),
        "generate" => {
            let request: ProtocolRequest = read(body)?;
            json(&registry::find(&request.protocol)?.generate(&request.setup)?)
        }
        "variant" => {
            let request: VariantRequest = read(body)?;
            json(&check::setup_of(registry::find(&request.protocol)?, &request.variant)?)
        }
        "search" => {
            let SearchRequest { protocol, mut search } = read(body)?;
            search.go_on(registry::find(&protocol)?, SEEDS_AT_ONCE)?;
            json(&search)
        }
        "shrink" => {
            let found: Found = read(body)?;
            let subject = registry::find(&found.run.protocol)?;
            json(&shrink::shrink(subject, &found, SHRINK_RUNS_MAX)?)
        }
        "compare" => {
            let request: CompareRequest = read(body)?;
            let subject = |name: &String| {
                let subject = registry::find(name)?;
                let n = subject.about().nodes.nearest(request.n);
                Ok((subject, Setup { n, seed: request.seed, ..Setup::default() }))
            };
            let subjects: Result<Vec<_>, RunError> =
                request.protocols.iter().map(subject).collect();
            json(&compare::compare(&subjects?, &request.script)?)
        }
        "flp" => {
            let request: AttackRequest = read(body)?;
            let stages = request.stages.min(STAGES_MAX);
            let bounds = Bounds { stages, configurations: CONFIGURATIONS_MAX };
            json(&flp::attack(&request.protocol, bounds)?)
        }
        "game" => json(&flp::play(&read::<Vec<flp::Step>>(body)?)?),
        "lesson" => record(&read::<String>(body)?),
        "recordings/index.json" => json(&serde_json::json!({  "lessons": library::titles() })),
        "tax" => json(&distance::all()?),
        "tax.svg" => {
            let body = distance::plot(&distance::all()?).into();
            Ok(Response { kind: "image/svg+xml", body })
        }
        _ => {
            let lesson = library::LESSONS
                .iter()
                .find(|(name, _)| method == format!("recordings/{name}.json"));
            record(lesson.ok_or(ApiError::Unknown)?.1)
        }
    }
}

fn execute(run: &Run) -> Result<RunResponse, ApiError> {
    let subject = registry::find(&run.protocol)?;
    let setup = subject.setup(&run.setup)?;
    let clients = subject.clients(&setup);
    Ok(RunResponse { setup, clients, outcome: subject.run(run, Detail::Trace)? })
}

fn play(PlayRequest { run, task }: PlayRequest) -> Result<PlayResponse, ApiError> {
    task.as_ref().map_or(Ok(()), Task::check).map_err(ApiError::Lesson)?;
    let run = execute(&run)?;
    let result = task.and_then(|task| lesson::judge(&task, run.outcome.clone()));
    Ok(PlayResponse { run, result })
}

fn record(text: &str) -> Result<Response, ApiError> {
    json(&Lesson::record(text).map_err(ApiError::Lesson)?)
}

fn describe(subject: &&'static dyn Subject) -> ProtocolResponse {
    let about = subject.about();
    let runs = about.examples.iter().map(|example| (example.run)()).collect();
    ProtocolResponse { about, runs, attackable: flp::TARGETS.contains(&about.name) }
}

fn read<T: DeserializeOwned>(body: &[u8]) -> Result<T, ApiError> {
    Ok(serde_json::from_slice(body)?)
}

fn json<T: Serialize>(response: &T) -> Result<Response, ApiError> {
    let body = serde_json::to_vec(response)?.into();
    Ok(Response { kind: "application/json", body })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ask(method: &str, body: &serde_json::Value) -> serde_json::Value {
        let response = handle(method, body.to_string().as_bytes()).unwrap();
        serde_json::from_slice(&response.body).unwrap()
    }

    /// The steps of a visitor: find a counterexample, shrink it, and watch it.
    #[test]
    fn a_counterexample_is_found_cut_down_and_run() {
        let protocols = ask("protocols", &serde_json::Value::Null);
        assert!(protocols.as_array().unwrap().iter().any(|about| about["name"] == "paxos"));
        let of = serde_json::json!({ "protocol": "paxos", "variant": "forget-promise" });
        let setup = ask("variant", &of);
        let mut search = serde_json::json!({ "setup": setup, "seeds": 1000 });
        while search["over"] != true {
            search = ask("search", &serde_json::json!({ "protocol": "paxos", "search": search }));
        }
        let found = &search["report"]["found"];
        let smallest = ask("shrink", found);
        let outcome = ask("run", &smallest["run"]);
        assert_eq!(outcome["broken"]["rule"], found["broken"]["rule"]);
        assert!(outcome["trace"]["events"].as_array().unwrap().len() > 5);
    }

    #[test]
    fn invalid_requests_are_refused_with_a_reason() {
        let refusal = |method: &str, body: &str| {
            handle(method, body.as_bytes()).map(|_| ()).unwrap_err().to_string()
        };
        assert_eq!(refusal("nothing", ""), "the API has no such method");
        assert!(refusal("run", "{}").contains("invalid request"));
        let unknown = r#"{"protocol": "telepathy"}"#;
        assert!(refusal("generate", unknown).contains("telepathy"));
    }

    #[test]
    fn a_plot_is_an_image() {
        let plot = handle("tax.svg", b"").unwrap();
        assert_eq!(plot.kind, "image/svg+xml");
        assert!(plot.body.starts_with(b"<svg"));
    }
}
