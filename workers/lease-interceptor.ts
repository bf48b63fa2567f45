/** Decides which version of the configuration an activity gets. */
import type { ActivityInboundCallsInterceptor } from '@temporalio/worker'
import { findTargetChanges } from '../activities/runtime/config-guard.ts'
import { runScope } from '../activities/runtime/hidden-objects.ts'
import type { Services } from '../activities/runtime/services.ts'
import { splitRunContext } from '../src/contract/run-context.ts'
import type { ConfigGenerations, RunIdentity } from './config-generations.ts'

/** Creates the interceptor that holds the generation of `run` during one attempt of the activity `type`. */
export function createLeaseInterceptor<Generation extends { services: Services; close(): Promise<void> }>(
  generations: ConfigGenerations<Generation>,
  run: RunIdentity,
  type: string,
): ActivityInboundCallsInterceptor {
  return {
    async execute(input, next) {
      // A reverted file must take effect at once, although each refused attempt extends the run's lease.
      const call = splitRunContext((input.args[0] ?? {}) as { group?: string; source?: string })
      const isRefused = async ({ services }: Generation) =>
        (await findTargetChanges(services.config, type, call)).length > 0
      await generations.renewIf(run, isRefused)

      // A run may have taken its locks before this worker learned of its database.
      const hasSource = ({ services }: Generation) => Object.hasOwn(services.config.sources, call.input.source ?? '')
      await generations.renewIf(run, async (generation) => !hasSource(generation) && hasSource(generations.current))

      // A correction after a failed step on a failover group must take effect too. The guard keeps that run on its
      // servers.
      const releasesOnFailure = call.targets !== undefined && call.input.group !== undefined
      return generations.hold(run, (scope) => runScope.run(scope, next, input), { releasesOnFailure })
    },
  }
}
