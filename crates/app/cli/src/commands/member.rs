//! `member`: lists and changes the members of the cluster.

use proto::etcdserverpb as pb;

use super::{Cluster, member_id};
use crate::exit::{Exit, Result};
use crate::print::cluster::MemberChange;
use crate::print::{Format, print, print_text};

/// List, add, remove, update and promote members
#[derive(Debug, Clone, clap::Subcommand)]
#[command(after_help = "\
Make one change at a time. First add a new member, then start it with the settings that `member add`
prints. Prefer to add it as a learner, which has no vote until you promote it: while a new voting
member is not running, the cluster tolerates fewer failures.

Examples:
  quorate member list -w table
  quorate member add four --peer-urls http://10.0.0.4:2380 --learner
  quorate member promote 8e9e05c52164694d
  quorate member remove 8e9e05c52164694d")]
pub(crate) enum MemberCommand {
    /// List the members
    List {
        /// l: a majority confirms the list; s: the member responds from its own state, which may be outdated
        #[arg(long, value_name = "l|s", default_value = "l")]
        consistency: String,
    },
    /// Add a member; start it afterwards
    Add {
        /// Name of the new member
        name: String,
        /// URLs at which the other members will reach it, separated by commas
        #[arg(long, value_name = "URL,...", value_delimiter = ',')]
        peer_urls: Vec<String>,
        /// Add it as a learner, without a vote
        #[arg(long)]
        learner: bool,
    },
    /// Remove a member permanently
    Remove {
        /// Id of the member in hexadecimal
        id: String,
    },
    /// Change the URLs at which the other members reach a member
    Update {
        /// Id of the member in hexadecimal
        id: String,
        /// The new URLs, separated by commas
        #[arg(long, value_name = "URL,...", value_delimiter = ',')]
        peer_urls: Vec<String>,
    },
    /// Make a learner a voting member
    Promote {
        /// Id of the member in hexadecimal
        id: String,
    },
}

impl MemberCommand {
    /// Runs the command.
    ///
    /// # Errors
    /// If the arguments are invalid or the request fails.
    pub(crate) async fn run(self, cluster: Cluster) -> Result<()> {
        let Cluster { client, style } = &cluster;
        match self {
            Self::List { consistency } => print(&client.members(consistency != "s").await?, *style),
            Self::Add { name, peer_urls, learner } => {
                let urls = required_urls(peer_urls)?;
                let response = client.member_add(urls, learner).await?;
                let id = response.member.as_ref().map_or(0, |member| member.id);
                let hint = start_hint(&name, &response);
                let header = response.header;
                print(&MemberChange { id, done: "added to", header, response }, *style)?;
                if style.format == Format::Simple { print_text(&hint) } else { Ok(()) }
            }
            Self::Remove { id } => {
                let id = member_id(&id)?;
                let response = super::replace::remove(client, id).await?;
                let header = response.header;
                print(&MemberChange { id, done: "removed from", header, response }, *style)
            }
            Self::Update { id, peer_urls } => {
                let id = member_id(&id)?;
                let response = client.member_update(id, required_urls(peer_urls)?).await?;
                let header = response.header;
                print(&MemberChange { id, done: "updated in", header, response }, *style)
            }
            Self::Promote { id } => {
                let id = member_id(&id)?;
                let response = client.member_promote(id).await?;
                super::replace::wait_for_keyspaces(client).await?;
                let header = response.header;
                print(&MemberChange { id, done: "promoted in", header, response }, *style)
            }
        }
    }
}

fn required_urls(peer_urls: Vec<String>) -> Result<Vec<String>> {
    if peer_urls.iter().all(String::is_empty) {
        return Err(Exit::bad_args("member peer urls not provided"));
    }
    Ok(peer_urls)
}

/// The value of `--initial-cluster` for the new member.
pub(super) fn initial_cluster(name: &str, response: &pb::MemberAddResponse) -> String {
    let new = response.member.as_ref();
    let all: Vec<String> = response
        .members
        .iter()
        .flat_map(|member| {
            let is_new = new.is_some_and(|new| new.id == member.id);
            let name = if is_new { name } else { &member.name };
            member.peer_urls.iter().map(move |url| format!("{name}={url}"))
        })
        .collect();
    all.join(",")
}

/// The settings with which the new member must be started.
pub(super) fn start_hint(name: &str, response: &pb::MemberAddResponse) -> String {
    let peer_urls =
        response.member.as_ref().map_or_else(String::new, |member| member.peer_urls.join(","));
    format!(
        "\nETCD_NAME={}\nETCD_INITIAL_CLUSTER={}\n\
         ETCD_INITIAL_ADVERTISE_PEER_URLS={}\nETCD_INITIAL_CLUSTER_STATE=\"existing\"\n",
        shell_value(name),
        shell_value(&initial_cluster(name, response)),
        shell_value(&peer_urls)
    )
}

/// The value of a variable, in double quotes as etcdctl prints it, unless a shell would then read something else.
fn shell_value(value: &str) -> String {
    if value.contains(['"', '$', '`', '\\', '!']) || ::text::printable(value) != value {
        ::text::shell::word(value)
    } else {
        format!("\"{value}\"")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_settings_of_a_new_member_contain_its_name_and_all_members() {
        let member = |id, name: &str, url: &str| pb::Member {
            id,
            name: name.into(),
            peer_urls: vec![url.into()],
            ..Default::default()
        };
        let new = member(2, "", "http://b:1");
        let response = pb::MemberAddResponse {
            header: None,
            member: Some(new.clone()),
            members: vec![member(1, "a", "http://a:1"), new],
        };
        let hint = start_hint("b", &response);
        assert!(hint.contains("ETCD_INITIAL_CLUSTER=\"a=http://a:1,b=http://b:1\"\n"), "{hint}");
        assert!(hint.contains("ETCD_NAME=\"b\"\n"));
        assert!(hint.contains("ETCD_INITIAL_ADVERTISE_PEER_URLS=\"http://b:1\"\n"));
        assert!(start_hint("$(id)", &response).contains("ETCD_NAME='$(id)'\n"));
    }
}
