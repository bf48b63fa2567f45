/** The effects that routes, MCP tools, workflows and updates declare, and the protection that follows from each. */
import type { WorkflowType } from '../contract/inputs.ts'
import type { Role } from '../contract/queues-and-roles.ts'
import type { UPDATES } from '../contract/updates-and-signals.ts'

interface EffectRule {
  /** The lowest role that may cause the effect. If undefined, the request needs no authentication. */
  role: Role | undefined
  /** If true, another site must not cause the request, even if its method is GET. */
  hasSideEffects: boolean
}

/** The rule of each effect. */
export const EFFECT_RULES = {
  /** Signs a user in or out, or returns something that says nothing about the installation's data. */
  public: { role: undefined, hasSideEffects: false },
  /** Shows records, runs and the status. */
  reads: { role: 'viewer', hasSideEffects: false },
  /** Passes the request on to MCP tools, each of which declares its own effect. */
  dispatches: { role: 'viewer', hasSideEffects: true },
  /** Changes nothing, but opens sessions on a live system or decrypts stored data. */
  probes: { role: 'operator', hasSideEffects: true },
  /** Starts or steers work. */
  operates: { role: 'operator', hasSideEffects: true },
  /** Asks for an operation that loses data. A person with the role for that operation must confirm it. */
  'requests-loss': { role: 'operator', hasSideEffects: true },
  /** Reviews the request of another person. */
  approves: { role: 'approver', hasSideEffects: true },
  /** Shows the form of a download, after it has tested the key. A link from another site may lead here. */
  'offers-download': { role: 'admin', hasSideEffects: false },
  /**
   * Reveals the data of backups, deletes them or allows that, changes who can decrypt them, signs outside data as a
   * backup, drops a kept database, or replaces live data without a safety backup.
   */
  administers: { role: 'admin', hasSideEffects: true },
} as const satisfies Record<string, EffectRule>

/** What a request does. */
export type RequestEffect = keyof typeof EFFECT_RULES

/** The options of a route whose effect is `reads`. */
export const READS = { config: { effect: 'reads' } } as const

/** The effect of starting each workflow. Some inputs need a higher role: see `requireRoleForInput`. */
export const WORKFLOW_EFFECTS: Record<WorkflowType, 'operates' | 'administers'> = {
  backup: 'operates',
  backupWhenDue: 'operates',
  backupSet: 'operates',
  verifyRestore: 'operates',
  restore: 'operates',
  pointInTimeRecovery: 'operates',
  copyBack: 'operates',
  recoverSite: 'administers',
  rebuildProjection: 'operates',
  migrate: 'operates',
  discardInstance: 'operates',
  keepInstance: 'operates',
  dropKeptDatabase: 'administers',
  updateWarmStandby: 'operates',
  promoteWarmStandby: 'operates',
  failover: 'operates',
  failback: 'operates',
  rebuildStandby: 'operates',
  evaluateReadiness: 'operates',
  drill: 'operates',
  replicate: 'operates',
  retention: 'administers',
  deleteRecoveryPoint: 'administers',
  holdRecoveryPoint: 'administers',
  importBackups: 'administers',
  rotateKeys: 'administers',
  checkKeys: 'operates',
  checkRepository: 'operates',
  notify: 'operates',
  walSwitch: 'operates',
}

/** The effect of each update that a user can send to a run. */
export const UPDATE_EFFECTS: Record<keyof typeof UPDATES, 'operates' | 'approves'> = {
  approve: 'approves',
  reject: 'approves',
  pause: 'operates',
  resume: 'operates',
  retryStep: 'operates',
  skipStep: 'operates',
  completeStep: 'operates',
  abort: 'operates',
  attestFenced: 'approves',
  continueUnplanned: 'operates',
}
