//! `caravel member`: lists and changes the members of the Raft cluster through the servers' gRPC
//! service. `refused` converts a gRPC status into an error for the user.

use crate::cli::{AdminArgs, MemberCommand, Output};
pub use crate::commands::access::kubeconfig::load::context as kubeconfig;
use crate::commands::access::token;
use caravel_auth::join::Scope;
use caravel_client::grpc::Channel;
use caravel_client::{Kubeconfig, grpc};
pub use caravel_diagnostics::member::refused;
use caravel_rpc::cluster::v1::cluster_client::ClusterClient;
use caravel_rpc::cluster::v1::member::Role;
use caravel_rpc::cluster::v1::{
    Member, MembersRequest, MembersResponse, PromoteMemberRequest, RemoveMemberRequest,
    TransferLeadershipRequest,
};
use serde_json::json;

pub async fn run(command: MemberCommand) -> anyhow::Result<()> {
    match command {
        MemberCommand::List { admin, output } => {
            let (_, mut client) = connect(&admin).await?;
            let members = members(&mut client).await?;
            match output {
                Output::Table => print!("{}", table(&members)),
                Output::Json => println!("{:#}", document(&members)),
            }
        }
        MemberCommand::Add { admin, ttl_hours } => {
            let (kubeconfig, mut client) = connect(&admin).await?;
            let token =
                token::create_join_token(&admin, Scope::Server, ttl_hours, "for a new server")
                    .await?;
            let members = members(&mut client).await?;
            let voter_urls: Vec<&str> = voters(&members)
                .map(|voter| voter.api_url.as_str())
                .collect();
            // Prefer the URL that all servers share, then the voters' URLs, then the kubeconfig's.
            let urls = if !members.shared_url.is_empty() {
                members.shared_url.clone()
            } else if !voter_urls.is_empty() {
                voter_urls.join(",")
            } else {
                kubeconfig.server.clone()
            };
            let shared = shared_flags(&members);
            let flags = format!("--join {urls} --token {token}{shared}");
            let ttl = match ttl_hours.as_secs() / 60 {
                minutes if minutes % 60 == 0 => format!("{} h", minutes / 60),
                minutes => format!("{minutes} min"),
            };
            eprintln!(
                "The token expires in {ttl}. Run this as root on the new machine, in the folder with the release files:\n\n    \
                 CARAVEL_TOKEN={token} sh install.sh up --join={urls}{shared}\n\n\
                 If that machine already has the binary:\n\n    caravel install up {flags}\n\n\
                 For a server that runs no pods, replace `up` with `server`.\n\
                 For a server in the foreground, without a systemd unit:\n"
            );
            // Scripts run or parse this line.
            println!("caravel server {flags}");
        }
        MemberCommand::Remove { admin, server } => {
            let (_, mut client) = connect(&admin).await?;
            let id = find(&members(&mut client).await?, &server)?;
            client
                .remove_member(RemoveMemberRequest { id })
                .await
                .map_err(|status| refused(&status))?;
            println!("server {id} is removed");
        }
        MemberCommand::Promote { admin, server } => {
            let (_, mut client) = connect(&admin).await?;
            let id = find(&members(&mut client).await?, &server)?;
            client
                .promote_member(PromoteMemberRequest { id })
                .await
                .map_err(|status| refused(&status))?;
            println!("server {id} is a voter");
        }
        MemberCommand::TransferLeadership { admin, server } => {
            let (_, mut client) = connect(&admin).await?;
            let to = match server {
                Some(server) => find(&members(&mut client).await?, &server)?,
                // With the ID 0, the leader chooses its successor.
                None => 0,
            };
            let response = client
                .transfer_leadership(TransferLeadershipRequest { to })
                .await
                .map_err(|status| refused(&status))?;
            println!("server {} is the leader", response.into_inner().leader);
        }
    }
    Ok(())
}

pub async fn connect(admin: &AdminArgs) -> anyhow::Result<(Kubeconfig, ClusterClient<Channel>)> {
    let kubeconfig = kubeconfig(admin)?;
    let channel = grpc::channel(&kubeconfig.config()).await?;
    Ok((kubeconfig, ClusterClient::new(channel)))
}

async fn members(client: &mut ClusterClient<Channel>) -> anyhow::Result<MembersResponse> {
    let response = client.members(MembersRequest {}).await;
    Ok(response.map_err(|status| refused(&status))?.into_inner())
}

fn voters(members: &MembersResponse) -> impl Iterator<Item = &Member> {
    members
        .members
        .iter()
        .filter(|member| member.role() == Role::Voter)
}

/// Returns the ID of the member with this ID or name. A removed member is never returned, and its
/// name may have been reused.
fn find(members: &MembersResponse, server: &str) -> anyhow::Result<u64> {
    let number: Option<u64> = server.parse().ok();
    let (removed, current): (Vec<&Member>, Vec<&Member>) = members
        .members
        .iter()
        .filter(|member| Some(member.id) == number || member.name == server)
        .partition(|member| member.role() == Role::Removed);
    if let Some(member) = current.first() {
        return Ok(member.id);
    }
    if !removed.is_empty() {
        anyhow::bail!("server {server:?} has already been removed");
    }
    anyhow::bail!("there is no server {server:?}; `caravel member list` shows them")
}

fn role(member: &Member) -> &'static str {
    match member.role() {
        Role::Voter => "voter",
        Role::Learner => "learner",
        Role::Invited => "invited",
        Role::Removed => "removed",
        Role::Unspecified => "unknown",
    }
}

fn table(members: &MembersResponse) -> String {
    let mut text = format!(
        "{:<4} {:<16} {:<8} {:<7} {:<22} {:<8} {:<10} API\n",
        "ID", "NAME", "ROLE", "LEADER", "PEERS", "LAG", "ANSWERED"
    );
    for member in &members.members {
        let or_dash = |value: Option<String>| value.unwrap_or_else(|| "-".to_owned());
        text.push_str(&format!(
            "{:<4} {:<16} {:<8} {:<7} {:<22} {:<8} {:<10} {}\n",
            member.id,
            member.name,
            role(member),
            if members.leader == member.id {
                "yes"
            } else {
                ""
            },
            member.peer_address,
            or_dash(member.lag.map(|lag| lag.to_string())),
            or_dash(member.silent_ms.map(ago)),
            member.api_url,
        ));
    }
    text
}

fn ago(ms: u64) -> String {
    match ms {
        0..1000 => format!("{ms} ms ago"),
        _ => format!("{} s ago", ms / 1000),
    }
}

fn document(members: &MembersResponse) -> serde_json::Value {
    let all = members.members.iter().map(|member| {
        json!({
            "id": member.id,
            "name": member.name,
            "role": role(member),
            "leader": members.leader == member.id,
            "peerAddress": member.peer_address,
            "apiURL": member.api_url,
            "lag": member.lag,
            "silentMilliseconds": member.silent_ms,
            "supportsLevel": member.supports,
        })
    });
    json!({
        "cluster": members.cluster,
        "leader": members.leader,
        "term": members.term,
        "level": members.level,
        "members": all.collect::<Vec<_>>(),
    })
}

/// Returns the cluster-wide flags to put in a join command. If new servers inherit the settings,
/// only the `FIXED` ones are included. These cannot be corrected later, and a server of release
/// 0.4.0 would not inherit them.
fn shared_flags(members: &MembersResponse) -> String {
    const FIXED: [&str; 3] = ["--cluster-cidr=", "--service-cidr=", "--cluster-domain="];
    let is_fixed = |flag: &str| FIXED.iter().any(|name| flag.starts_with(name));
    let flags = members.shared_flags.iter();
    flags
        .filter(|flag| !members.inherits_settings || is_fixed(flag))
        .map(|flag| format!(" {}", shell_word(&caravel_diagnostics::plain::plain(flag))))
        .collect()
}

/// Quotes a flag whose value, such as a label selector, has characters that a shell interprets.
fn shell_word(flag: &str) -> String {
    if flag
        .chars()
        .all(|character| character.is_ascii_alphanumeric() || "-_=,./:".contains(character))
    {
        flag.to_owned()
    } else {
        format!("'{}'", flag.replace('\'', r"'\''"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_server_is_found_by_number_or_name() {
        let member = |id: u64, name: &str, role: Role| Member {
            id,
            name: name.into(),
            role: role.into(),
            ..Member::default()
        };
        let members = MembersResponse {
            members: vec![
                member(1, "a", Role::Voter),
                member(2, "b", Role::Removed),
                member(3, "b", Role::Learner),
            ],
            leader: 1,
            ..MembersResponse::default()
        };
        assert_eq!(find(&members, "1").unwrap(), 1);
        assert_eq!(find(&members, "b").unwrap(), 3);
        let error = |server: &str| find(&members, server).unwrap_err().to_string();
        assert_eq!(error("2"), "server \"2\" has already been removed");
        assert!(error("c").starts_with("there is no server"));
        assert!(table(&members).lines().nth(1).unwrap().contains("yes"));
    }

    #[test]
    fn a_join_command_always_has_the_fixed_settings() {
        let fixed =
            " --cluster-cidr=10.52.0.0/16 --service-cidr=10.53.0.0/16 --cluster-domain=a.test";
        let all = format!("{fixed} --disable=ingress");
        for (inherits_settings, expected) in [(true, fixed), (false, all.as_str())] {
            let members = MembersResponse {
                shared_flags: all.split_whitespace().map(str::to_owned).collect(),
                inherits_settings,
                ..MembersResponse::default()
            };
            assert_eq!(shared_flags(&members), expected);
        }
    }
}
