/**
 * Marks a failover or failback as part of a drill. The mark is a memo, so that a client cannot set it through the input
 * of a workflow.
 */
import { workflowInfo } from '@temporalio/workflow'

/**
 * How a failover in a drill differs from a real one. It also yields its locks to a real failover, and ends if its
 * approval expires.
 */
export interface DrillRules {
  /** The number of approvals that it needs even if the failover group requires fewer. */
  minApprovals: number
}

/** Returns the rules of the drill that started this run, or undefined if the run is not a switch of a drill. */
export const getDrillRules = (): DrillRules | undefined => workflowInfo().memo?.['drill'] as DrillRules | undefined
