//! `mesh config schema`, with a validator of JSON Schema.

use anyhow::ensure;
use mesh_harness::Result;
use mesh_harness::command_line::exits;
use mesh_harness::programs::{command, run};

/// A validator with the schema accepts the example configs and rejects misspelt keys.
#[test]
fn schema_validates_config_files() -> Result {
    const VALIDATE: &str = "import json, sys, jsonschema\n\
        schema, config = json.loads(sys.argv[1]), json.loads(sys.argv[2])\n\
        judge = jsonschema.Draft202012Validator\n\
        judge.check_schema(schema)\n\
        for error in judge(schema).iter_errors(config): print(error.json_path, error.message)\n";
    let dir = tempfile::tempdir()?;
    let (schema, _) = exits(dir.path(), &["config", "schema"], 0)?;
    let validate = |config: &str| -> Result<String> {
        let config = serde_json::to_string(&toml::from_str::<toml::Table>(config)?)?;
        let output = run(command("/usr/bin/python3")?.args(["-c", VALIDATE, &schema, &config]))?;
        Ok(output.must()?.text())
    };
    for role in ["proxy", "agent"] {
        let (example, _) = exits(dir.path(), &["config", "init", role], 0)?;
        let errors = validate(&example)?;
        ensure!(errors.is_empty(), "{role}: {errors}");
    }
    let errors = validate(
        "rool = \"proxy\"\n[quic]\nlisten = 7443\nshards = 1\n[[ingress]]\nhosts = [1]\n",
    )?;
    for (path, word) in [
        ("$", "'rool'"),
        ("$.quic.listen", "7443"),
        ("$.ingress[0].hosts[0]", "1"),
    ] {
        let reported = errors.lines().any(|line| {
            line.strip_prefix(path)
                .is_some_and(|rest| rest.starts_with(' ') && rest.contains(word))
        });
        ensure!(reported, "{path} is not in\n{errors}");
    }
    ensure!(errors.lines().count() == 3, "{errors}");
    Ok(())
}
