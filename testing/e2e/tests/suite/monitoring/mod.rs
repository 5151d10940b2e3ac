//! What an operator sees: status, health, metrics, alerts and the console.

mod alerts;
mod attribution;
mod console;
mod health;
mod status;
