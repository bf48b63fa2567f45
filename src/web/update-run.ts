/**
 * Sends operator actions, such as `approve`, to runs on behalf of an authenticated user. The API and the web UI share
 * this module.
 */
import type { Client } from '@temporalio/client'
import { z } from 'zod'
import type { Config } from '../config/schema.ts'
import type { UpdateResponse } from '../contract/updates-and-signals.ts'
import { errors } from '../core/errors.ts'
import { updateRun } from '../temporal/runs/control.ts'
import { type Principal, requireRole, roleToUpdate, toActor, type UpdateName } from './roles.ts'
import { authenticateToken, readTokens } from './tokens.ts'

const reasonBodySchema = z.strictObject({ reason: z.string().min(1).describe('the reason, for the audit log') })
const stepBodySchema = reasonBodySchema.extend({ step: z.string().min(1) })
const updateBodySchemas: Partial<Record<UpdateName, z.ZodObject>> = {
  approve: reasonBodySchema.extend({ planHash: z.string().min(1).describe('the hash of the plan that was reviewed') }),
  retryStep: stepBodySchema,
  skipStep: stepBodySchema,
  completeStep: stepBodySchema,
  continueUnplanned: reasonBodySchema.extend({
    // A form sends the value as text.
    acceptLoss: z
      .union([z.boolean(), z.literal('true')])
      .optional()
      .describe('continue even if the standby may lack writes'),
  }),
  attestFenced: reasonBodySchema.extend({
    secondToken: z.string().describe('the token of the second person, who must enter it'),
  }),
}

/** Returns the schema of the request body of an update. It has no field for the name of a person. */
export const getUpdateBodySchema = (update: UpdateName): z.ZodObject => updateBodySchemas[update] ?? reasonBodySchema

/**
 * Validates the body of a request, and sends the update with `person` as the actor. If the action needs a second
 * person, that person is identified only by the access token in `secondToken`.
 *
 * @throws INPUT_INVALID if the body does not match its schema.
 * @throws UNAUTHENTICATED if `secondToken` is invalid or belongs to an agent.
 * @throws PERMISSION_DENIED if the second person is not an approver.
 */
export async function updateRunAs(
  { config, client }: { config: Config; client(): Promise<Client> },
  person: Principal,
  { run, update, body }: { run: string; update: UpdateName; body: unknown },
): Promise<UpdateResponse> {
  const { data, error } = getUpdateBodySchema(update).safeParse(body ?? {})
  if (error)
    throw errors.inputInvalid(z.prettifyError(error), { object: update, next: 'go back and correct the listed fields' })
  const { secondToken, acceptLoss, ...fields } = data
  const secondPerson = typeof secondToken === 'string' ? await identifySecondPerson(config, secondToken) : undefined
  return updateRun(await client(), run, update, {
    ...fields,
    acceptLoss: acceptLoss ? true : undefined,
    ...toActor(person),
    secondPerson,
  })
}

async function identifySecondPerson({ access }: Config, token: string): Promise<string> {
  const second = authenticateToken(await readTokens(access.tokensFile), token)
  if (!second || second.agent)
    throw errors.unauthenticated('The token of the second person is not valid, or belongs to an agent', {
      next: 'ask the second person to enter their own token',
    })
  requireRole(second, roleToUpdate('attestFenced'), 'attest a fence')
  return second.name
}
