/** Runs the checks of `holdfast doctor` from this machine. The checks write only temporary test objects. */
import type { Config } from '../config/schema.ts'
import { errors } from '../core/errors.ts'
import { resolveStateDir } from '../process/state-lock.ts'
import { type CommandContext, type OpenedServices, withServices } from '../cli/context.ts'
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

/**
 * Runs the checks of the selected areas concurrently. Problems are returned as failed checks.
 *
 * @throws INPUT_INVALID if an area is unknown.
 * @throws CONFIG_INVALID if the configuration cannot be loaded.
 */
export async function runDoctor(context: CommandContext, only: readonly string[] = DOCTOR_AREAS): Promise<DoctorCheck[]> {
  const unknown = only.find((area) => !DOCTOR_AREAS.includes(area as DoctorArea))
  const next = `choose from ${DOCTOR_AREAS.join(', ')}`
  if (unknown) throw errors.inputInvalid(`holdfast doctor has no area "${unknown}"`, { object: unknown, next })
  return withServices(context, (services, config) => runChecks(services, config, only, resolveStateDir(context.options.config)))
}

/** Like {@link runDoctor}, with services that are already open. */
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
