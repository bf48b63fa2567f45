/** Runs the checks of `holdfast doctor` from this machine. They write nothing except temporary probe objects. */
import { loadConfig } from '../../config/load.ts'
import type { Config } from '../../config/schema.ts'
import { errors } from '../../core/errors.ts'
import type { CommandContext, OpenedServices } from '../context.ts'
import { checkConfig, checkSecrets } from './config.ts'
import { DOCTOR_AREAS, type DoctorArea, createDoctorRecorder, type DoctorCheck, type DoctorRecorder } from './checks.ts'
import { checkRepositories } from './repositories.ts'
import { checkServers, checkSources } from './sources.ts'
import { checkTemporal } from './temporal.ts'
import { checkTools } from './tools.ts'

export { DOCTOR_AREAS, formatDoctorReport } from './checks.ts'

type AreaCheck = (config: Config, findings: DoctorRecorder, services: OpenedServices) => Promise<void>

const AREA_CHECKS: Record<DoctorArea, AreaCheck> = {
  config: checkConfig,
  secrets: checkSecrets,
  tools: checkTools,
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
export async function runDoctor({ options, wiring }: CommandContext, only: readonly string[] = DOCTOR_AREAS): Promise<DoctorCheck[]> {
  const unknown = only.find((area) => !DOCTOR_AREAS.includes(area as DoctorArea))
  if (unknown)
    throw errors.inputInvalid(`holdfast doctor has no area "${unknown}"`, {
      object: unknown,
      next: `choose from ${DOCTOR_AREAS.join(', ')}`,
    })
  const config = await loadConfig(options.config)
  const services = await wiring.openServices(config)
  try {
    const areas = DOCTOR_AREAS.filter((area) => only.includes(area))
    const examined = await Promise.all(
      areas.map(async (area) => {
        const findings = createDoctorRecorder(area)
        await findings.guard(area, 'examination', () => AREA_CHECKS[area](config, findings, services))
        return findings.all
      }),
    )
    return examined.flat()
  } finally {
    await services.close()
  }
}
