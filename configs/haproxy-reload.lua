-- Keeps HAProxy's old process checking the machines after a reload; see docs/how-to/load-balancer.md.
--
-- The old process keeps its connections, but runs no health checks, so its MQTT clients would stay on a dead machine
-- until their keep-alive expires. This script repeats the check of haproxy.cfg there, and closes those connections.
--
-- HAProxy's `tcp-ut` would detect a dead machine too, but it also disconnects a publisher that the broker slows down.

local BACKEND = "sdk" -- the section that checks the machines; the servers of other sections track its servers
local READY_PORT = 7401
local INTERVAL_MS, TIMEOUT_S, FALL = 250, 1, 3

local function is_up(host)
    local socket = core.tcp()
    socket:settimeout(TIMEOUT_S)
    local line = socket:connect(host, READY_PORT)
        and socket:send("GET /ready?leaving=404 HTTP/1.0\r\nUser-Agent: haproxy-reload\r\n\r\n")
        and socket:receive("*l")
    socket:close()
    local status = line and line:match("^HTTP/%S+ (%d+)")
    return status == "200" or status == "404" -- a leaving machine keeps its connections
end

local function has_clients(servers)
    for _, server in ipairs(servers) do
        if server:get_stats().scur > 0 then return true end
    end
    return false
end

local function watch(name, servers)
    local failures = 0
    while true do
        core.msleep(failures > 0 and INTERVAL_MS or 2 * INTERVAL_MS)
        -- Only a machine with clients is checked, because a check in progress keeps the old process from exiting.
        local is_needed = core.get_info().Stopping == 1 and has_clients(servers)
        local host = servers[1]:get_addr():match("^%[?(.-)%]?:%d+$")
        failures = is_needed and not is_up(host) and failures + 1 or 0
        if failures == FALL then core.Warning(name .. " is down; closing the connections of the old process") end
        if failures >= FALL then
            for _, server in ipairs(servers) do server:shut_sess() end
        end
    end
end

core.register_init(function()
    local checking = assert(core.backends[BACKEND], "haproxy-reload.lua needs a section named " .. BACKEND)
    for short_name, checked in pairs(checking.servers) do
        local name, servers = BACKEND .. "/" .. short_name, {checked}
        for _, backend in pairs(core.backends) do
            for _, server in pairs(backend.servers) do
                if server:get_stats().tracked == name then table.insert(servers, server) end
            end
        end
        core.register_task(function() watch(name, servers) end)
    end
end)
