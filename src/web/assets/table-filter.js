// Filters the table list of the restore form while the user types. Selected tables stay visible, so that none is
// restored unnoticed.
const filter = document.querySelector('#table-filter')
filter.parentElement.hidden = false
filter.addEventListener('input', () => {
  const text = filter.value.trim().toLowerCase()
  for (const box of document.querySelectorAll('.table-list input'))
    box.parentElement.hidden = !box.checked && !box.value.toLowerCase().includes(text)
})
// Enter would submit the form and start the restore.
filter.addEventListener('keydown', (event) => event.key === 'Enter' && event.preventDefault())
