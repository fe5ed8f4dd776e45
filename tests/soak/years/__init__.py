"""Years in minutes: moves the clocks of a lab's daemons under load, with faults. It never sets this machine's clock."""
