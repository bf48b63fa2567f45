/** Identifies the caller of a request, and defines the role that each action requires. */
import type { WorkflowType } from '../contract/inputs.ts'
import { ROLES, type Role } from '../contract/queues-and-roles.ts'
import type { UPDATES } from '../contract/updates-and-signals.ts'
import { errors } from '../core/errors.ts'
import type { Authentication } from '../core/person-names.ts'
import { EFFECT_RULES, type RequestEffect, UPDATE_EFFECTS, WORKFLOW_EFFECTS } from './effects.ts'

/** The authenticated user or agent. The name is recorded in the workflow history and in the audit log. */
export interface Principal {
  name: string
  role: Role
  /** The authentication method. `declared` means that the caller is only known to be on this machine. */
  by: Authentication
  /** Marks an AI agent. An agent can only request destructive operations, and a person must confirm them. */
  agent?: true
  /** False if the installation has no failover group, which the user's navigation then leaves out. */
  hasGroups?: boolean
}

/** Returns the fields that identify the user in a workflow update. */
export const toActor = ({ name, by }: Principal) => ({ actor: name, authentication: by })

/** Returns the lowest role that may start a workflow of this type. */
export const roleToStart = (type: WorkflowType): Role => EFFECT_RULES[WORKFLOW_EFFECTS[type]].role

/** Throws PERMISSION_DENIED if the input has an option that requires the admin role, and the user lacks that role. */
export function requireRoleForInput(person: Principal, type: WorkflowType, input: Record<string, unknown> = {}): void {
  const { inPlace, into, server, roles, createRoles, acceptDifferences, safetyBackup, parameters } = input
  const isInPlace = type === 'restore' && inPlace === true
  // The destination may be any bucket or name that the source's login can write to, and no safety backup covers it.
  if (isInPlace && into !== undefined) requireRole(person, 'admin', `restore in place into ${into}`)
  if ((isInPlace || server) && safetyBackup === false)
    requireRole(person, 'admin', 'replace live data without a safety backup')
  // Either can give the code of a backup the rights of another role.
  if (roles || createRoles) requireRole(person, 'admin', 'choose or create the roles of a restore')
  // The counts of a preview reveal the values that a condition tests.
  if (input['where'] !== undefined) requireRole(person, 'admin', 'select rows by a condition')
  if (input['sql']) requireRole(person, 'admin', 'download a repair as SQL')
  if (input['sql'] && !canReadRows(person))
    throw errors.permissionDenied('An agent cannot download a repair as SQL', {
      object: person.name,
      next: 'ask a person',
    })
  if (input['repair']) requireRole(person, 'admin', 'replace the damaged objects of a repository')
  if (acceptDifferences) requireRole(person, 'admin', 'accept rows that differ from the backup')
  // The worker sends them to the application's admin API with its own credentials.
  if (Object.keys(parameters ?? {}).length > 0)
    requireRole(person, 'admin', 'override the configured parameters of a rebuild')
}

/** The name of a workflow update that an operator can send, such as `approve` or `pause`. */
export type UpdateName = keyof typeof UPDATES
/** Returns the lowest role that may send this update to a run. */
export const roleToUpdate = (update: UpdateName): Role => EFFECT_RULES[UPDATE_EFFECTS[update]].role

/** Returns true if the user's role is at least the role `needed`. */
export const hasRole = ({ role }: Principal, needed: Role): boolean => ROLES.indexOf(role) >= ROLES.indexOf(needed)

/** Returns true if the user's role allows requests with this effect. */
export const canCause = (person: Principal, effect: RequestEffect): boolean =>
  hasRole(person, EFFECT_RULES[effect].role ?? 'viewer')

/** Returns true if the user may see the data in backups: by a download, in sample rows, or through a condition. */
export const canReadRows = (person: Principal): boolean => hasRole(person, 'admin') && !person.agent

/**
 * Checks the role of a user.
 *
 * @param action - A verb phrase for the error message, such as `take a backup`.
 * @throws PERMISSION_DENIED if the user's role is lower than `needed`.
 */
export function requireRole(person: Principal, needed: Role, action: string): void {
  if (hasRole(person, needed)) return
  throw errors.permissionDenied(
    `${person.name} may not ${action}: the role ${needed} is required, not ${person.role}`,
    {
      object: person.name,
      next: `ask a user with that role, or create a token: holdfast token create --name <name> --role ${needed}`,
    },
  )
}

/** Throws PERMISSION_DENIED unless the user may start a workflow with this type and input, and is not an agent. */
export function requireRoleToConfirm(person: Principal, type: WorkflowType, input?: Record<string, unknown>): void {
  if (person.agent)
    throw errors.permissionDenied('An agent cannot confirm a request', { object: person.name, next: 'ask a person' })
  requireRole(person, roleToStart(type), 'confirm this request')
  requireRoleForInput(person, type, input)
}
