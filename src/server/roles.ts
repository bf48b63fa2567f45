/** Identifies the caller of a request, and defines the role that each action requires. */
import type { WorkflowType } from '../contract/inputs.ts'
import { ROLES, type Role } from '../contract/queues-and-roles.ts'
import type { UPDATES } from '../contract/updates-and-signals.ts'
import { errors } from '../core/errors.ts'

/** The authenticated user or agent. The name is recorded in the workflow history and in the audit log. */
export interface Principal {
  name: string
  role: Role
  /** The authentication method. `local` means that the caller is only known to be on this machine. */
  by: 'token' | 'link' | 'oidc' | 'proxy' | 'local'
  /** Marks an AI agent. An agent can only request destructive operations, and a person must confirm them. */
  agent?: true
}

/** The workflows that require the admin role. They delete recovery points, allow their deletion, or change who can decrypt them. */
const ADMIN_WORKFLOWS: readonly WorkflowType[] = ['deleteRecoveryPoint', 'holdRecoveryPoint', 'retention', 'rotateKeys']
/** Returns the lowest role that may start a workflow of this type. */
export const roleToStart = (type: WorkflowType): Role => (ADMIN_WORKFLOWS.includes(type) ? 'admin' : 'operator')

/** The name of a workflow update that an operator can send, such as `approve` or `pause`. */
export type UpdateName = keyof typeof UPDATES
/** The workflow updates that require the approver role, because they review another person's request. */
const APPROVER_UPDATES: readonly UpdateName[] = ['approve', 'reject', 'attestFenced']
/** Returns the lowest role that may send this update to a run. */
export const roleToUpdate = (update: UpdateName): Role => (APPROVER_UPDATES.includes(update) ? 'approver' : 'operator')

/** Returns true if the user's role is at least the role `needed`. */
export const hasRole = ({ role }: Principal, needed: Role): boolean => ROLES.indexOf(role) >= ROLES.indexOf(needed)

/**
 * Checks the role of a user.
 *
 * @param action - A verb phrase for the error message, such as `take a backup`.
 * @throws PERMISSION_DENIED if the user's role is lower than `needed`.
 */
export function requireRole(person: Principal, needed: Role, action: string): void {
  if (hasRole(person, needed)) return
  throw errors.permissionDenied(`${person.name} may not ${action}: the role ${needed} is required, not ${person.role}`, {
    object: person.name,
    next: `ask a user with that role, or create a token: holdfast token create --name <name> --role ${needed}`,
  })
}

/** Throws PERMISSION_DENIED unless the user may start a workflow of this type, and is not an agent. */
export function requireRoleToConfirm(person: Principal, type: WorkflowType): void {
  if (person.agent) throw errors.permissionDenied('An agent cannot confirm a request', { object: person.name, next: 'ask a person' })
  requireRole(person, roleToStart(type), 'confirm this request')
}
