/** Defines the role that each workflow and each operator action requires. */
import type { WorkflowType } from '../../contract/inputs.ts'
import type { UPDATES } from '../../contract/messages.ts'
import { ROLES, type Role } from '../../contract/constants.ts'
import { errors } from '../../core/errors.ts'
import type { Principal } from './tokens.ts'

/** Workflows that delete recovery points, allow their deletion, or change who can decrypt them. */
const ADMIN_WORKFLOWS: readonly WorkflowType[] = ['deleteRecoveryPoint', 'holdRecoveryPoint', 'retention', 'rotateKeys']
/** Returns the lowest role that may start a workflow of this type. */
export const roleToStart = (type: WorkflowType): Role => (ADMIN_WORKFLOWS.includes(type) ? 'admin' : 'operator')

/** The name of a workflow update that an operator can send, such as `approve` or `pause`. */
export type UpdateName = keyof typeof UPDATES
/** Updates that review another person's request. */
const APPROVER_UPDATES: readonly UpdateName[] = ['approve', 'reject', 'attestFenced']
/** Returns the lowest role that may send this update to a run. */
export const roleToUpdate = (update: UpdateName): Role => (APPROVER_UPDATES.includes(update) ? 'approver' : 'operator')

/** Returns true if the user has the `needed` role or a higher one. */
export const hasRole = ({ role }: Principal, needed: Role): boolean => ROLES.indexOf(role) >= ROLES.indexOf(needed)

/**
 * Checks the role of a user.
 *
 * @param action - A verb phrase for the error message, such as `take a backup`.
 * @throws PERMISSION_DENIED if the user's role is lower than `needed`.
 */
export function requireRole(person: Principal, needed: Role, action: string): void {
  if (hasRole(person, needed)) return
  throw errors.permissionDenied(`${person.name} may not ${action}: it needs the role ${needed}, and ${person.name} is ${person.role}`, {
    object: person.name,
    next: `ask somebody with that role, or give it: holdfast token create --name <name> --role ${needed}`,
  })
}
