//! What `/health` says about open tables.

use tallymesh_storage::shard::held::TableOf;

use super::{PublishError, Tables};

impl Tables {
    /// Messages for operators, if something is wrong.
    pub fn warnings(&self) -> Vec<String> {
        let mut warnings = Vec::from_iter(self.update_warning());
        warnings.extend(self.sweep_warning.lock().clone());
        warnings.extend(self.setting_warning());
        warnings.extend(self.location_warning());
        warnings
    }

    /// Reports a location that PyIceberg cuts short, if any table is in use. Percent-encoding would
    /// not help, because PyIceberg does not decode it.
    fn location_warning(&self) -> Option<String> {
        let sign = self.place.location("").chars().find(|sign| matches!(sign, '#' | '?'))?;
        let setting = if self.place.is_here() { "node.data_dir" } else { "lake.url" };
        let is_in_use = !self.known.lock().is_empty();
        is_in_use.then(|| {
            format!(
                "PyIceberg cannot read the open tables, because their path contains `{sign}`: set \
                 `{setting}` to a path without it, such as a symbolic link to the same directory"
            )
        })
    }

    /// Reports tables in `lake.tables` that cannot have rows. That may change while the node runs,
    /// so it is no error.
    fn setting_warning(&self) -> Option<String> {
        let agreed = self.router.agreed();
        let mut of_events = self.always.iter().filter(|name| name.of == TableOf::Events);
        if let Some(name) = of_events.next().filter(|_| !agreed.settings().keeps_raw()) {
            return Some(format!(
                "`lake.tables` names {name}, which stays empty because `retention.raw` is 0s: \
                 change one of the two"
            ));
        }
        let tenants = &agreed.state().tenants;
        let name = self.always.iter().find(|name| !tenants.contains_key(&name.tenant))?;
        Some(format!(
            "`lake.tables` names {name}, but there is no tenant `{}`: create it, or correct the \
             setting",
            name.tenant
        ))
    }

    /// Reports tables that keep failing. Programs that read them by path get old numbers until they
    /// are withdrawn.
    fn update_warning(&self) -> Option<String> {
        let all = self.known.lock();
        let mut failing = all.iter().filter(|(_, known)| known.keeps_failing());
        let (name, known) = failing.next()?;
        let (_, PublishError { why, .. }) = known.failure.as_ref()?;
        Some(match failing.count() {
            0 => format!("the open table {name} is out of date: {why}"),
            more => format!("the open table {name} and {more} more are out of date: {why}"),
        })
    }
}
