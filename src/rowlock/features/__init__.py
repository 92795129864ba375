"""Features on top of the core, one folder each. The core never imports them."""
