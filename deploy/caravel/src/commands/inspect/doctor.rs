//! `caravel doctor`: prints what is wrong with a cluster and how to fix it.

use crate::cli::{DoctorArgs, Output};
use crate::commands::access::kubeconfig::load;
use caravel_diagnostics::doctor::{Diagnosis, what_if};
use std::process::ExitCode;

pub async fn run(args: DoctorArgs) -> anyhow::Result<ExitCode> {
    let kubeconfig = load::with_ca(&args.admin)?;
    // `--what-if` predicts the impact of a machine's failure. An empty name means each machine.
    if let Some(machine) = args.what_if.as_deref() {
        let report =
            what_if::request(&kubeconfig, Some(machine).filter(|name| !name.is_empty())).await?;
        match args.output {
            Output::Table => print!("{}", what_if::table(&report)),
            Output::Json => println!("{:#}", serde_json::to_value(report)?),
        }
        return Ok(ExitCode::SUCCESS);
    }
    let probe_image = args.network.then_some(args.image.as_str());
    let mut diagnosis = Diagnosis::of(&kubeconfig, probe_image).await;
    diagnosis.silence(&args.silence);
    match args.output {
        Output::Table => print!("{}", diagnosis.table()),
        Output::Json => println!("{:#}", diagnosis.document()),
    }
    if let Some(file) = &args.bundle {
        diagnosis.write_bundle(file, &kubeconfig).await?;
        eprintln!("{}: review it before you share it", file.display());
    }
    Ok(ExitCode::from(u8::from(diagnosis.has_problems())))
}
