/** A topic's connect tab. */
