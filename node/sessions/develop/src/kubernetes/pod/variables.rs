//! Computes the variables of a container, by the rules of the kubelet.

use std::collections::BTreeMap;

use mesh_api::workload::{VALUE_BYTES_MAX, VARIABLES_BYTES_MAX};

use super::objects::{DataReference, EnvVarSource};
use super::sources::{Source, Sources};
use super::{PodContents, PodView, downward, links};
use crate::kubernetes::client::KubernetesError;

/// The value of a variable. It has no `Debug`, because it may be a secret.
#[derive(Clone)]
pub(crate) enum Variable {
    Plain(String),
    /// Comes from a Secret, or contains a value that does.
    Secret(String),
    /// The reason why the agent has no value.
    Unknown(String),
}

/// By name.
pub(super) type Variables = BTreeMap<String, Variable>;

/// Adds `envFrom` and `env`, whose values may refer to `links`.
pub(super) fn add(
    contents: &mut PodContents,
    view: PodView<'_>,
    sources: &Sources,
    links: &Variables,
) -> Result<(), KubernetesError> {
    let mut bytes = 0;
    let mut set = |variables: &mut Variables, name: String, value: Variable| {
        let (Variable::Plain(text) | Variable::Secret(text) | Variable::Unknown(text)) = &value;
        bytes += name.len() + text.len();
        if bytes > VARIABLES_BYTES_MAX {
            return Err(KubernetesError::TooLarge);
        }
        variables.insert(name, value);
        Ok(())
    };
    for from in &view.container.env_from {
        let Some(source) = Source::new(from.config_map_ref.as_ref(), from.secret_ref.as_ref())
        else {
            continue;
        };
        if source.is_secret {
            contents.of_secrets.insert(source.resource.clone());
        }
        match sources.data(&source) {
            Ok(data) => {
                for (key, value) in &data.values {
                    let name = format!("{}{key}", from.prefix);
                    set(&mut contents.variables, name, text(&source, value))?;
                }
            }
            Err(mut why) => {
                let mut earlier = contents.variables.keys().chain(links.keys());
                if earlier.any(|name| name.starts_with(&from.prefix)) {
                    why += "; warning: values of earlier sources may be overridden in the pod";
                }
                contents.withheld_objects.insert(source.resource, why);
            }
        }
    }
    for variable in &view.container.env {
        let value = match &variable.value_from {
            None => Some(expand(&variable.value, contents, links)),
            Some(from) => value_from(view, sources, from),
        };
        if variable
            .value_from
            .as_ref()
            .is_some_and(|from| from.secret_key_ref.is_some())
        {
            contents.of_secrets.insert(variable.name.clone());
        }
        if let Some(value) = value {
            set(&mut contents.variables, variable.name.clone(), value)?;
        }
    }
    Ok(())
}

/// Returns `None` if an optional key does not exist.
fn value_from(view: PodView<'_>, sources: &Sources, from: &EnvVarSource) -> Option<Variable> {
    let (config_map, secret) = (&from.config_map_key_ref, &from.secret_key_ref);
    let Some(source) = Source::new(config_map.as_ref(), secret.as_ref()) else {
        return Some(match downward::value(view, &from.downward) {
            Ok(value) => Variable::Plain(value),
            Err(why) => Variable::Unknown(format!("{why}; workload.env can set it")),
        });
    };
    let DataReference { key, optional, .. } = source.reference;
    match sources.data(&source).map(|data| data.values.get(key)) {
        Ok(Some(value)) => Some(text(&source, value)),
        Ok(None) if *optional => None,
        Ok(None) => Some(Variable::Unknown(format!(
            "{} has no key {key}",
            source.resource
        ))),
        Err(why) => Some(Variable::Unknown(why)),
    }
}

fn text(source: &Source<'_>, value: &[u8]) -> Variable {
    match str::from_utf8(value) {
        Ok(text) if source.is_secret => Variable::Secret(text.into()),
        Ok(text) => Variable::Plain(text.into()),
        Err(_) => Variable::Unknown("is not a text".into()),
    }
}

/// Replaces `$(NAME)` with an earlier variable, and `$$` with `$`. An undefined reference stays as it is, unless a
/// source that could not be read, or a Service that is not offered, may define it.
pub(super) fn expand(mut rest: &str, earlier: &PodContents, links: &Variables) -> Variable {
    let (mut text, mut is_secret) = (String::new(), false);
    while let Some((before, after)) = rest.split_once('$') {
        text += before;
        if text.len() > VALUE_BYTES_MAX {
            return Variable::Unknown(format!("has more than {} KiB", VALUE_BYTES_MAX >> 10));
        }
        let Some((name, following)) = after
            .strip_prefix('(')
            .and_then(|after| after.split_once(')'))
        else {
            text.push('$');
            rest = after.strip_prefix('$').unwrap_or(after);
            continue;
        };
        let is_complete = earlier.withheld_objects.is_empty();
        let link = links.get(name).filter(|_| is_complete);
        match earlier.variables.get(name).or(link) {
            Some(Variable::Plain(value)) => text += value,
            Some(Variable::Secret(value)) => {
                text += value;
                is_secret = true;
            }
            None if is_complete && !links::is_link_name(name) => {
                text.extend(["$(", name, ")"]);
            }
            Some(Variable::Unknown(_)) | None => {
                return Variable::Unknown(format!("depends on {name}"));
            }
        }
        rest = following;
    }
    text += rest;
    if is_secret {
        Variable::Secret(text)
    } else {
        Variable::Plain(text)
    }
}

#[cfg(any(test, mesh_fuzz))]
fuzz_target!(
    pod_variables,
    ["a$(SECRET)$$(SECRET)", "$(OTHER)$($"],
    |text: &str| {
        let mut earlier = PodContents::default();
        earlier
            .variables
            .insert("SECRET".into(), Variable::Secret("\0".into()));
        if let Variable::Plain(value) = expand(text, &earlier, &Variables::new()) {
            assert_eq!(value.contains('\0'), text.contains('\0'));
        }
    }
);
