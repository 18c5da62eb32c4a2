"""An exit point joins the matchers' answers and releases each publication once, in its publisher's order. In reading
order:

    machine     joins answers, leaves out doubles, releases publications in order
    shared_groups  which member of a shared subscription gets a publication
    deliveries  the notifications of a batch, for each connection point
    join        joins the matchers' answers with numpy, and splits them by connection point
    small_join  the same for a few notifications, without the fixed cost of numpy
    settlement  which released runs are done, and who is told
    handover    publishers move to another exit point in a view change
    written     which released publications go to the matched output, and which are there already
    marks       how far each publisher is written there
    matched     the record of a batch for the matched output, and its rows
"""
