//! Helm accepts the chart, and a real API server accepts its objects. The module `pods` runs them.

use anyhow::{Context as _, Result, ensure};
use e2e::certificates::Files;
use e2e::cluster::Cluster;
use e2e::kubernetes::ApiServer;
use e2e::pods::chart::{CHART, NAMESPACE, Objects, helm, items, text};
use e2e::shell::{check, json, output, refused};
use e2e::tools::quorate;
use serde_json::json;

/// The options that need no other software in the cluster, and those that do.
const OWN_SECRETS: &str = "--set cluster.existingSecret=a,auth.existingSecret=b,tls.serverSecret=c,tls.peerSecret=d \
    --set tls.requireClientCertificates=true,spread.localityFromPodLabel=true,podLabels.team=a \
    --set backup.url=s3://bucket,backup.credentialsSecret=e,backup.encryptionKeySecret=f";
const OPEN: &str = "--set tls.enabled=false,auth.enabled=false,spread.onePodPerMachine=false";
const CONVENTIONS: &str = "--set global.imageRegistry=registry.example,global.imagePullSecrets={pull},commonLabels.team=a \
    --set image.digest=sha256:0000000000000000000000000000000000000000000000000000000000000000,fullnameOverride=all-quorate \
    --set-json affinity={\"nodeAffinity\":{\"requiredDuringSchedulingIgnoredDuringExecution\":{\"nodeSelectorTerms\":[{}]}}} \
    --set networkPolicy.enabled=true,discovery.http=true,discovery.dns=true,service.keyspacePorts={2479}";
const OPERATORS: &str = "--set tls.issuerRef.name=ca,monitoring.serviceMonitor=true,monitoring.alerts=true,monitoring.labels.a=b";

#[test]
#[ignore = "ci: needs Helm"]
fn the_chart_is_valid_and_refuses_wrong_values() -> Result<()> {
    for options in ["", OWN_SECRETS, OPEN, CONVENTIONS, OPERATORS] {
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
    for (options, has_init) in
        [("", true), ("--is-upgrade", false), ("--set cluster.init=false", false)]
    {
        ensure!(
            Objects::render(options)?.get("Job", "quorate-init").is_ok() == has_init,
            "{options}"
        );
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
fn the_usual_values_of_charts_have_their_effects() -> Result<()> {
    Objects::render(
        "--set affinity=null,commonLabels=null,fullnameOverride=null,image.pullSecrets=null,auth.existingSecret=null",
    )?;
    let objects = Objects::render(CONVENTIONS)?;
    for object in &objects.0 {
        let metadata = &object["metadata"];
        ensure!(
            text(&metadata["name"]).starts_with("all-quorate") && metadata["labels"]["team"] == "a",
            "{metadata}"
        );
    }
    let pod = &objects.get("StatefulSet", "all-quorate")?["spec"]["template"];
    ensure!(pod["metadata"]["labels"]["team"] == "a");
    let spec = &pod["spec"];
    ensure!(text(&spec["containers"][0]["image"]).starts_with("registry.example/quorate@sha256:0"));
    ensure!(spec["imagePullSecrets"] == json!([{"name": "pull"}]));
    ensure!(
        spec["affinity"]["nodeAffinity"].is_object()
            && spec["affinity"]["podAntiAffinity"].is_object()
    );

    // Only the pods themselves reach the port for peers, and clients reach each port of the Service.
    let rules = &objects.get("NetworkPolicy", "all-quorate")?["spec"]["ingress"];
    ensure!(
        rules[0]["from"][0]["podSelector"]["matchLabels"]["app.kubernetes.io/name"] == "quorate"
    );
    let ports = |rule: &serde_json::Value| {
        items(&rule["ports"]).map(|one| one["port"].clone()).collect::<Vec<_>>()
    };
    ensure!(json!(ports(&rules[1])) == json!([2379, 2479, 8500, 8600, 8600]), "{rules}");
    ensure!(json!(ports(&rules[2])) == json!([2381]), "{rules}");
    Ok(())
}

/// Writes the parent chart of the guide, and adds ours to it. Returns its directory.
fn parent_chart(files: &Files) -> Result<String> {
    let guide = include_str!("../../../../../docs/guides/helm.md");
    let directory = files.path("gateway");
    std::fs::create_dir_all(directory.join("templates"))?;
    for block in guide.split("```yaml\n# gateway/").skip(1) {
        let (name, rest) = block.split_once('\n').context("no name")?;
        let content = rest.split("```").next().unwrap_or_default();
        std::fs::write(
            directory.join(name),
            content.replace("../quorate/packaging/helm/quorate", CHART),
        )?;
    }
    let directory = directory.display().to_string();
    output(
        helm(&format!("dependency build --skip-refresh {directory}"))?
            .env("HOME", files.path("home")),
    )?;
    Ok(directory)
}

#[test]
#[ignore = "ci: needs Helm"]
fn a_parent_chart_can_switch_ours_on_and_off() -> Result<()> {
    let files = Files::new()?;
    let parent = parent_chart(&files)?;
    for is_enabled in [true, false] {
        let line = format!(
            "template shop {parent} --set quorate.enabled={is_enabled},quorate.monitoring.alerts=true"
        );
        let rendered = output(&mut helm(&line)?)?;
        for text in ["kind: StatefulSet", "QuorateNoQuorum", "http://shop-quorate.store.svc:2379"] {
            ensure!(rendered.contains(text) == is_enabled, "{text}: {rendered}");
        }
    }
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
    ensure!(monitor["endpoints"][0]["relabelings"][0]["replacement"] == "quorate");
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

        for (release, options) in [
            ("quorate", ""),
            ("own-quorate", OWN_SECRETS),
            ("open-quorate", OPEN),
            ("all-quorate", CONVENTIONS),
        ] {
            println!("{}", run(&format!("install {release} CHART {options}"))?);
            // The API server checks more in a pod than in its template, including the policy of the namespace.
            let mut pod =
                get("apis/apps", &format!("statefulsets/{release}"))?["spec"]["template"].take();
            pod["metadata"]["name"] = release.into();
            let claim = json!({ "name": "data", "persistentVolumeClaim": { "claimName": "data" } });
            pod["spec"]["volumes"] =
                items(&pod["spec"]["volumes"]).cloned().chain([claim]).collect();
            server.send("POST", &format!("/api/v1/namespaces/{NAMESPACE}/pods"), &pod)?;
            let mut pod =
                get("apis/batch", &format!("jobs/{release}-init"))?["spec"]["template"].take();
            pod["metadata"]["name"] = format!("{release}-init").into();
            server.send("POST", &format!("/api/v1/namespaces/{NAMESPACE}/pods"), &pod)?;
        }

        run(&format!("install shop {}", parent_chart(&files)?))?;
        get("apis/networking.k8s.io", "networkpolicies/shop-quorate")?["spec"]
            .as_object()
            .context("no policy")?;
        ensure!(get("apis/apps", "statefulsets/shop-quorate")?["spec"]["replicas"] == 3);
        let endpoint = get("api", "configmaps/shop-gateway")?["data"]["endpoint"].take();
        ensure!(endpoint == "http://shop-quorate.store.svc:2379", "{endpoint}");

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
