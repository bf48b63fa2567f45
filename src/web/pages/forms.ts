/** Renders the forms of the web UI. They work without JavaScript. */
import { html } from 'ghtml'
import { hasRole, roleToStart, roleToUpdate, type UpdateName, type Principal } from '../roles.ts'
import type { WorkflowType } from '../../contract/inputs.ts'
import { toKebabCase, runPagePath } from '../../contract/urls.ts'
import type { ButtonStyle } from './components.ts'

export interface FormContext {
  person: Principal
  /**
   * The time at which the page was rendered. Forms send this time as part of the idempotency key, so a double click
   * starts only one run.
   */
  once: string
}

const hiddenInputs = (fields: Record<string, string>): string[] =>
  Object.entries(fields).map(([name, value]) => html`<input type="hidden" name="${name}" value="${value}">`)

/**
 * Renders a form that starts a workflow, or an empty string if the user lacks the role. `input` becomes hidden fields,
 * and `fields` is the HTML of the visible ones.
 */
export function startForm(
  { person, once }: FormContext,
  type: WorkflowType,
  button: string,
  input: Record<string, string>,
  fields = '',
  style: ButtonStyle = 'primary',
): string {
  if (!hasRole(person, roleToStart(type))) return ''
  return postForm(`/start/${toKebabCase(type)}`, button, { ...input, once }, fields, style)
}

/** Renders a form with one button. `input` becomes hidden fields, and `fields` is the HTML of the visible ones. */
export const postForm = (
  path: string,
  button: string,
  input: Record<string, string>,
  fields = '',
  style: ButtonStyle = 'second',
): string =>
  html`<form method="post" action="${path}">!${hiddenInputs(input)}!${fields}<button class="${style}">${button}</button></form>`

/** Renders a button that shows `form` in a popover, which needs no JavaScript. Renders nothing if `form` is empty. */
export const formDialog = (id: string, button: string, title: string, effect: string, form: string): string =>
  form &&
  html`<button class="second" popovertarget="${id}">${button}</button><div class="dialog" id="${id}" popover><h3>${title}</h3><p>${effect}</p>!${form}</div>`

export interface UpdateButton {
  update: UpdateName
  button: string
  /** An additional form field that is submitted only if the user clicks this button. */
  field?: readonly [name: string, value: string]
}

/**
 * Renders a form with a reason field and a button for each update that the user may send. `fields` is the HTML of
 * additional inputs.
 */
export function updateForm(
  { person }: Pick<FormContext, 'person'>,
  run: string,
  decisions: readonly UpdateButton[],
  fields = '',
): string {
  const buttons = decisions
    .filter(({ update }) => hasRole(person, roleToUpdate(update)))
    .map(({ update, button, field }, at) => {
      const attributes = field ? html` name="${field[0]}" value="${field[1]}"` : ''
      return html`<button formaction="${runPagePath(run)}/${toKebabCase(update)}"!${attributes}!${at === 0 ? '' : ' class="second"'}>${button}</button>`
    })
  if (buttons.length === 0) return ''
  return html`<form method="post">!${inputField('reason', 'Reason', { required: true })}!${fields}<div class="actions">!${buttons}</div></form>`
}

interface FieldOptions {
  type?: 'text' | 'password' | 'date' | 'search'
  value?: string
  placeholder?: string
  required?: boolean
  autofocus?: boolean
  hint?: string
}

export function inputField(
  name: string,
  label: string,
  { type = 'text', required = false, autofocus, hint, value, placeholder }: FieldOptions = {},
): string {
  // A browser keeps the other entries, so that they are still filled in when the user returns to a refused form.
  const isSecret = type === 'password' || name === 'credentials'
  const attributes = `${required ? ' required' : ''}${autofocus ? ' autofocus' : ''}${isSecret ? ' autocomplete="off"' : ''}`
  const input = html`<label>${label}<input name="${name}" type="${type}"!${value && html` value="${value}"`}!${placeholder && html` placeholder="${placeholder}"`}!${attributes}></label>`
  return hint === undefined ? input : html`!${input}<p class="quiet hint">${hint}</p>`
}

/** Renders a drop-down list. The first option is selected unless `selected` matches another value. */
export function selectField(
  name: string,
  label: string,
  all: readonly (readonly [value: string, label: string])[],
  selected?: string,
): string {
  const options = all.map(
    ([value, text]) => html`<option value="${value}"!${value === selected ? ' selected' : ''}>${text}</option>`,
  )
  return html`<label>${label}<select name="${name}">!${options}</select></label>`
}

/** Renders radio buttons, with the first one selected. */
export const radioGroup = (
  name: string,
  legend: string,
  all: readonly (readonly [value: string, label: string])[],
): string =>
  html`<fieldset><legend>${legend}</legend>!${all.map(
    ([value, label], at) =>
      html`<label class="choice"><input type="radio" name="${name}" value="${value}"!${at === 0 ? ' checked' : ''}> ${label}</label>`,
  )}</fieldset>`

export const checkbox = (name: string, label: string, value = 'true'): string =>
  html`<label class="choice"><input type="checkbox" name="${name}" value="${value}"> ${label}</label>`

/** Renders the field for a reference to a privileged login, which the worker resolves for one run. */
export const credentialsField = (source: string, { required = false } = {}): string =>
  inputField('credentials', 'Secret reference', {
    required,
    hint: `${required ? 'Like' : 'Optional, like'} \${file:${source}}: the worker's file credentials/${source}, which has a privileged login for this run. Never the password itself.`,
  })

/**
 * Renders {@link credentialsField} collapsed, because most sources have their login for restores in the configuration.
 */
export const optionalCredentials = (source: string): string =>
  html`<details><summary>Use a privileged login</summary><div class="scope-fields">!${credentialsField(source)}</div></details>`
