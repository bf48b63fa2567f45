/** Runs the checks of `holdfast doctor` from this machine. The checks write only temporary test objects. */
import type { Config } from '../config/schema.ts'
import type { OpenedServices } from '../status/opened-services.ts'
import { checkConfig, checkSecrets } from './keys-and-secrets.ts'
import { DOCTOR_AREAS, type DoctorArea, createDoctorRecorder, type DoctorCheck, type DoctorRecorder } from './report.ts'
import { checkDisks, checkRepositories, checkTemporal } from './repositories-and-temporal.ts'
import { checkServers, checkSources } from './sources.ts'
import { checkTools } from './tools.ts'

type AreaCheck = (config: Config, recorder: DoctorRecorder, services: OpenedServices, stateDir?: string) => Promise<void>

const AREA_CHECKS: Record<DoctorArea, AreaCheck> = {
  config: checkConfig,
  secrets: checkSecrets,
  tools: checkTools,
  disks: checkDisks,
  repositories: checkRepositories,
  temporal: checkTemporal,
  sources: checkSources,
  servers: checkServers,
}

/** Runs the checks of the selected areas concurrently. Problems are returned as failed checks. */
export async function runChecks(
  services: OpenedServices,
  config: Config,
  only: readonly string[] = DOCTOR_AREAS,
  stateDir?: string,
): Promise<DoctorCheck[]> {
  const results = DOCTOR_AREAS.filter((area) => only.includes(area)).map(async (area) => {
    const recorder = createDoctorRecorder(area)
    await recorder.guard(area, 'checks', () => AREA_CHECKS[area](config, recorder, services, stateDir))
    return recorder.all
  })
  return (await Promise.all(results)).flat()
}
