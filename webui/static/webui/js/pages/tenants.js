/** The tenants page. */
