import sys

from bench.common.machine_lock import run_alone
from bench.overload import command
from bench.overload.mqtt import command as mqtt_command

if __name__ == "__main__":
    arguments = [word for word in sys.argv[1:] if word != "--mqtt"]
    main = mqtt_command.main if "--mqtt" in sys.argv else command.main
    sys.exit(run_alone(lambda: main(arguments)))
