//! One of the two servers that are compared.

use anyhow::{Context, Result};
use serde_json::{Value, json};

use super::AGENT;
use super::calls::Call;
use crate::consul::{Answer, Client};
use crate::random::Rng;

const UNKNOWN_SESSION: &str = "00000000-1111-2222-3333-444444444444";

/// Sends each call to a random node, with this server's values for the placeholders.
pub struct Side<'a> {
    connect: Box<dyn Fn(usize) -> Client + 'a>,
    clients: Vec<Client>,
    rng: Rng,
    round: u64,
    /// The sessions that the current sequence has created, the oldest first.
    pub(super) sessions: Vec<String>,
}

impl<'a> Side<'a> {
    /// `connect` returns a new client of the node with this number.
    pub fn new(nodes: usize, connect: impl Fn(usize) -> Client + 'a) -> Self {
        let clients = (0..nodes).map(&connect).collect();
        Self {
            connect: Box::new(connect),
            clients,
            rng: Rng::new(0, 0),
            round: 0,
            sessions: Vec::new(),
        }
    }

    /// Deletes all data before a new sequence.
    pub(super) fn reset(&mut self) -> Result<()> {
        self.round += 1;
        let client = &mut self.clients[0];
        client.delete("kv/?recurse")?.success()?;
        for session in self.sessions.drain(..) {
            client.write(&format!("session/destroy/{session}"), "")?;
        }
        for kind in ["service", "check"] {
            for id in client.read(&format!("agent/{kind}s"))?.as_object().context("no map")?.keys()
            {
                client.write(&format!("agent/{kind}/deregister/{id}"), "")?;
            }
        }
        for node in client.read("catalog/nodes")?.as_array().context("no list")? {
            if node["Node"] != AGENT {
                client.write("catalog/deregister", json!({"Node": node["Node"]}))?;
            }
        }
        Ok(())
    }

    pub(super) fn call(&mut self, call: &Call) -> Result<Answer> {
        let path = self.resolve(&call.path)?;
        let body = self.resolve(&call.body)?;
        let node = self.rng.index(self.clients.len());
        let answer = self.clients[node].call(call.method, &path, body.as_bytes())?;
        if path.starts_with("session/create")
            && let Value::String(id) = &answer.json["ID"]
        {
            self.sessions.push(id.clone());
        }
        Ok(answer)
    }

    /// Sends a read on a new connection, without waiting for its answer.
    pub(super) fn begin(&mut self, call: &Call) -> Result<Client> {
        let mut client = (self.connect)(self.rng.index(self.clients.len()));
        client.send(call.method, &self.resolve(&call.path)?, b"")?;
        Ok(client)
    }

    /// Replaces the placeholders.
    pub(super) fn resolve(&mut self, text: &str) -> Result<String> {
        let mut text = text.replace("<round>", &self.round.to_string());
        while let Some((before, rest)) = text.split_once('<') {
            let (placeholder, after) = rest.split_once('>').context("no end of a placeholder")?;
            let value = match placeholder.split_once(':').context("no argument")? {
                ("session", age) => {
                    let found = self.sessions.iter().nth_back(age.parse()?);
                    found.map_or(UNKNOWN_SESSION, String::as_str).to_owned()
                }
                (_, key) => {
                    let entries = self.clients[0].get(&format!("kv/{key}"))?.json;
                    entries[0]["ModifyIndex"].as_u64().unwrap_or(0).to_string()
                }
            };
            text = format!("{before}{value}{after}");
        }
        Ok(text)
    }
}
