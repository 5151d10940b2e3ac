//! Helm accepts the chart, and a real API server accepts its objects. The module `pods` runs them.

use anyhow::{Result, ensure};
use e2e::certificates::Files;
use e2e::cluster::Cluster;
use e2e::pods::chart::{CHART, NAMESPACE, Objects, helm, items, text};
use e2e::shell::{check, json, output, refused};
use e2e::tools::quorate;
use serde_json::json;

use crate::ecosystem::kubernetes::ApiServer;

/// The options that need no other software in the cluster, and those that do.
const OWN_SECRETS: &str = "--set cluster.existingSecret=a,auth.existingSecret=b,tls.serverSecret=c,tls.peerSecret=d \
    --set tls.requireClientCertificates=true,spread.localityFromPodLabel=true,podLabels.team=a \
    --set backup.url=s3://bucket,backup.credentialsSecret=e,backup.encryptionKeySecret=f";
const OPEN: &str = "--set tls.enabled=false,auth.enabled=false,spread.onePodPerMachine=false";
const OPERATORS: &str = "--set tls.issuerRef.name=ca,monitoring.serviceMonitor=true,monitoring.alerts=true,monitoring.labels.a=b";

#[test]
#[ignore = "ci: needs Helm"]
fn the_chart_is_valid_and_refuses_wrong_values() -> Result<()> {
    for options in ["", OWN_SECRETS, OPEN, OPERATORS] {
        output(&mut helm(&format!("lint --strict CHART {options}"))?)?;
    }
    for (value, reason) in [
        ("replicaCount=5", "replicaCount"),
        ("replicas=0", "minimum"),
        ("tls.requireClientCertificates=true", "needs an authority"),
    ] {
        let error = Objects::render(&format!("--set {value}")).map(|_| String::new());
        refused(error, reason)?;
    }
    let objects = Objects::render(OWN_SECRETS)?;
    ensure!(objects.0.iter().all(|object| object["kind"] != "Secret"));
    let image = &objects.get("StatefulSet", "quorate")?["spec"]["template"]["spec"]["containers"]
        [0]["image"];
    ensure!(
        image == concat!("quorate:", env!("CARGO_PKG_VERSION")),
        "Chart.yaml has another version"
    );
    Ok(())
}

#[test]
#[ignore = "ci: needs Helm"]
fn a_release_has_all_alerts_for_its_own_pods() -> Result<()> {
    let objects = Objects::render(OPERATORS)?;
    let groups = &objects.get("PrometheusRule", "quorate")?["spec"]["groups"];
    let rules: Vec<_> = items(groups).flat_map(|group| items(&group["rules"])).collect();
    let source = std::fs::read_to_string(format!("{CHART}/../../monitoring/alerts.yaml"))?;
    ensure!(rules.len() == source.matches("- alert:").count());
    for rule in rules {
        let expression = text(&rule["expr"]).replace("quorate-keyspaces", "quorate");
        let own = expression
            .matches(r#"{job="quorate",namespace="store",service="quorate-peers""#)
            .count();
        ensure!(own > 0 && own == expression.matches('{').count(), "{expression}");
    }
    let labels = &objects.get("Service", "quorate-peers")?["metadata"]["labels"];
    let monitor = &objects.get("ServiceMonitor", "quorate")?["spec"];
    ensure!(labels[text(&monitor["jobLabel"])] == "quorate");
    ensure!(monitor["endpoints"][1]["relabelings"][0]["replacement"] == "quorate-keyspaces");
    ensure!(
        monitor["selector"]["matchLabels"]
            .as_object()
            .is_some_and(|all| all.iter().all(|(name, value)| labels[name] == *value))
    );
    Ok(())
}

#[test]
#[ignore = "night: needs Helm and kube-apiserver"]
fn an_api_server_accepts_the_release_and_its_pods() {
    check((|| {
        let files = Files::new()?;
        files.issue("apiserver", &[])?;
        std::fs::write(files.path("tokens"), "admin,admin,1,system:masters\n")?;
        let store = Cluster::start(&quorate()?, 1)?;
        let server = ApiServer::start(&files, &store.servers[0].settings.client_url(), true)?;
        let labels = json!({ "pod-security.kubernetes.io/enforce": "restricted" });
        server.send(
            "POST",
            "/api/v1/namespaces",
            &json!({ "metadata": { "name": NAMESPACE, "labels": labels } }),
        )?;
        let access = files.flags(&format!(
            "--kube-apiserver=https://127.0.0.1:{} --kube-token=admin --kube-ca-file=@ca.crt",
            server.port
        ));
        let run = |line: &str| output(helm(line)?.args(&access).env("HOME", files.path("home")));
        let get = |group: &str, path: &str| {
            json(output(&mut server.curl(&format!("/{group}/v1/namespaces/{NAMESPACE}/{path}"))))
        };

        for (release, options) in
            [("quorate", ""), ("own-quorate", OWN_SECRETS), ("open-quorate", OPEN)]
        {
            println!("{}", run(&format!("install {release} CHART {options}"))?);
            // The API server checks more in a pod than in its template, including the policy of the namespace.
            let mut pod =
                get("apis/apps", &format!("statefulsets/{release}"))?["spec"]["template"].take();
            pod["metadata"]["name"] = release.into();
            let claim = json!({ "name": "data", "persistentVolumeClaim": { "claimName": "data" } });
            pod["spec"]["volumes"] =
                items(&pod["spec"]["volumes"]).cloned().chain([claim]).collect();
            server.send("POST", &format!("/api/v1/namespaces/{NAMESPACE}/pods"), &pod)?;
        }

        let secrets = || {
            let data = |name| Ok(get("api", &format!("secrets/quorate-{name}"))?["data"].take());
            ["cluster", "root", "server-tls", "peer-tls"]
                .into_iter()
                .map(data)
                .collect::<Result<Vec<_>>>()
        };
        let before = secrets()?;
        run("upgrade quorate CHART --reuse-values --set replicas=5")?;
        ensure!(get("api", "configmaps/quorate")?["data"]["expected-nodes"] == "5");
        ensure!(secrets()? == before, "an upgrade has changed the Secrets");
        run("uninstall quorate")?;
        run("install quorate CHART")?;
        ensure!(secrets()? == before, "the Secrets no longer match the old volumes");
        Ok(())
    })());
}
