//! What an operator sees: status, health, metrics, alerts and the console.

mod alert_rules;
mod alerts;
mod attribution;
mod console;
mod examine;
mod health;
mod margin;
mod reference;
mod remedies;
mod service;
mod status;
