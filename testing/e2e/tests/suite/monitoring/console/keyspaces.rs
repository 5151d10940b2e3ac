//! What the console shows to an operator who runs keyspaces for others.

use e2e::server::wait_for;
use e2e::shell::{TIMEOUT, check};

use super::{Site, element};

#[test]
#[ignore = "ci: needs a browser"]
fn the_console_shows_the_service_of_a_keyspace_backups_and_certificates() {
    check((|| {
        let site = Site::start(3)?;
        let visitor = site.visit("root", "default", "")?;
        visitor.sees("tr:has(.badge.good)", "server.crt")?;
        visitor.0.eval("scrollTo(0, document.body.scrollHeight)")?;
        visitor.takes_picture("service-overview")?;
        visitor.goes_to("backups")?;
        visitor.sees(".empty", "Nothing is backed up")?;
        let store = tempfile::tempdir()?;
        let url = format!("file://{}", store.path().display());
        site.run("default", &format!("backup enable {url}"))?;
        visitor.sees("tr:has(.badge.warn)", &url)?;
        visitor.sees("tr:has(a[href*=shop])", "current")?;
        visitor.takes_picture("service-backups")?;

        // Each put uses the limit of ten seconds.
        site.run("default", "keyspace update shop --rate-limit 1")?;
        visitor.goes_to("keyspace?keyspace=shop")?;
        let put = format!("put k {}", "v".repeat(50_000));
        wait_for("the problem", TIMEOUT, || {
            let _most_are_refused = site.run("shop", &put);
            visitor.text().contains("exceeds its rate limit").then_some(())
        })?;
        let tenant = site.visit("root", "shop", "shop")?;
        tenant.goes_to("keyspace")?;
        for (one, name) in [(&visitor, "service-keyspace"), (&tenant, "service-tenant")] {
            one.sees(".badge", "rate limited")?;
            // The line of the refused calls leaves the axis.
            let line = format!("{}?.querySelector('.series-1 .line')", element(".chart", "Errors"));
            one.waits(&format!("{line}?.getBBox().height > 0"))?;
            one.takes_picture(name)?;
            one.has_no_errors()?;
        }
        visitor.goes_to("keyspace?keyspace=bank")?;
        visitor.sees("h1", "bank")?;
        let line = format!("{}?.querySelector('.series-1 .line')", element(".chart", "Errors"));
        visitor.waits(&format!("{line}?.getBBox().height === 0"))
    })());
}
