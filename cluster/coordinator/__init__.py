"""The coordinator agrees on the view, changes it, and replaces processes that die. In reading order:

    machine            what comes in, who decides, what goes out; the states of the cluster
    records            what it knows of each slice's process
    memory             what it keeps on disk: the view, the target, the history of operations
    shared             the state that all parts below look at

    target             the slots that are wanted, and the next view on the way to them
    transition         one view change: its phases, who is told what, who must answer
    phases             how long each phase takes
    recovery           the same for a view in which other processes take the place of dead ones

    roster             has processes started and stopped
    sessions           where each client is logged in, and where its durable session is kept
    logins             handles the connection points' messages about sessions
    operations         each target that was asked for, and what became of it
    waves              how many key groups move in one view change
    newcomers          slices that are started for a later view
    leavers            slices that are to leave: their clients move first
    steps              one view change after another, until the cluster has the slots that are wanted
    scaling            the operators' requests scale, plan and abort
    repairs            restores the grid of matchers after a failover
    recoveries         replaces slices that have died
    arrivals           slices join: at the start, as newcomers, after a crash of theirs or of the coordinator
    watcher            time passes, lanes break, processes die: what follows from it

    measures           the cluster in numbers, for the autoscaler and the metrics
    status_document    the cluster as a document, for `kittiwake status`
    attributes         asks the matchers for the attributes of recent publications
    questions          `why` and `clients`: asks connection points and puts their answers together
    definitions        the list of defined conditions, and who may change it
    conditions         hands that list to the connection points, starts conditions, ends leases
    users              hands the users to the connection points, and counts where they are in force
    requests           operators' requests and their answers

The parts share one `SharedState`. Each is given the other parts that it needs when it is made, so that its
arguments are what it depends on.
"""
