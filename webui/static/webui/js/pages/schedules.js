/** The schedules page. */
