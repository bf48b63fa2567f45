/**
 * Starts runs on behalf of an authenticated user. The API, the web UI and the MCP tools all start runs through this
 * module.
 */
import type { Client, WorkflowHandle } from '@temporalio/client'
import type { Config } from '../config/schema.ts'
import type { WorkflowType } from '../contract/inputs.ts'
import type { OpenedServices } from '../history/opened-services.ts'
import { checkRunRequest } from '../temporal/runs/check-request.ts'
import { startRun, validateWorkflowInput } from '../temporal/runs/control.ts'
import { type Principal, requireRoleForInput } from './roles.ts'

/**
 * Validates the input against its schema, the configuration and the repositories, and starts the workflow in the name
 * of `person`.
 *
 * @param idempotencyKey - A repeated request by the same user with the same key returns the first run.
 * @throws INPUT_INVALID if the input does not match the schema, or does not fit the source.
 * @throws NOT_FOUND if the input names a source, drill, recovery point or other object that does not exist.
 * @throws PERMISSION_DENIED if the input needs a higher role than the user has.
 */
export async function startRunAs(
  { config, services, client }: { config: Config; services: OpenedServices; client(): Promise<Client> },
  person: Principal,
  type: WorkflowType,
  fields: Record<string, unknown>,
  idempotencyKey?: string,
): Promise<WorkflowHandle> {
  const startedBy = person.agent ? `${person.name} (agent)` : person.name
  // The name comes from the login, which prevents impersonation.
  const input = { ...fields, requestedBy: startedBy }
  validateWorkflowInput(type, input)
  requireRoleForInput(person, type, input)
  await checkRunRequest(services, config, type, input)
  return startRun(await client(), type, input, {
    startedBy,
    authentication: person.by,
    idempotencyKey: idempotencyKey && JSON.stringify([person.name, idempotencyKey]),
  })
}
