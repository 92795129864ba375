"""Features on top of the engine, one folder each. The engine never imports them."""
