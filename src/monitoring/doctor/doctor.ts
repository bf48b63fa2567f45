/** Runs the checks of `holdfast doctor` from this machine. The checks write only temporary test objects. */
import type { Config } from '../../config/schema.ts'
import type { OpenedServices } from '../../history/opened-services.ts'
import { checkConfig, checkSecrets } from './keys-and-secrets.ts'
import { checkPatroniSlots } from './patroni-slots.ts'
import { DOCTOR_AREAS, type DoctorArea, createDoctorRecorder, type DoctorCheck, type DoctorRecorder } from './report.ts'
import { checkDisks, checkRepositories, checkTemporal } from './repositories-and-temporal.ts'
import { locateSources, omitRemoteSources, type SourceLocations } from './source-locations.ts'
import { checkServers, checkSources } from './sources.ts'
import { checkTools } from './tools.ts'
import { checkWalSources } from './wal-sources.ts'

/** Runs the checks of the selected areas concurrently. Problems are returned as failed checks. */
export async function runChecks(
  services: OpenedServices,
  config: Config,
  only: readonly string[] = DOCTOR_AREAS,
  stateDir?: string,
): Promise<DoctorCheck[]> {
  // Only some areas need the locations, which may wait for Temporal.
  let locations: Promise<SourceLocations> | undefined
  const locate = () => {
    locations ??= locateSources(config)
    return locations
  }
  const checks: Record<DoctorArea, (recorder: DoctorRecorder) => Promise<void>> = {
    config: (recorder) => checkConfig(config, recorder),
    secrets: async (recorder) => checkSecrets(omitRemoteSources(config, await locate()), recorder),
    tools: async (recorder) => checkTools(omitRemoteSources(config, await locate()), recorder),
    disks: (recorder) => checkDisks(config, recorder, stateDir),
    repositories: (recorder) => checkRepositories(config, recorder),
    temporal: (recorder) => checkTemporal(config, recorder),
    async sources(recorder) {
      await checkSources(config, recorder, services, await locate())
      await checkWalSources(config, recorder, services, await locate())
      await checkPatroniSlots(config, recorder, services, await locate())
    },
    servers: async (recorder) => checkServers(config, recorder, await locate()),
  }

  const results = DOCTOR_AREAS.filter((area) => only.includes(area)).map(async (area) => {
    const recorder = createDoctorRecorder(area)
    await recorder.guard(area, 'checks', () => checks[area](recorder))
    return recorder.all
  })
  return (await Promise.all(results)).flat()
}
